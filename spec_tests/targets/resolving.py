"""Lets the programs under test resolve a few names, without a change to the machine."""

import os
import socket
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Final

import pytest

from spec_tests.targets.fixed_paths import covered_file

_HOSTS: Final = Path("/etc/hosts")


@contextmanager
def in_this_process(addresses: Mapping[str, str]) -> Iterator[None]:
    """Resolve the names for programs that run as threads of the suite."""
    look_up = socket.getaddrinfo

    def getaddrinfo(host: Any, *arguments: Any, **options: Any) -> Any:
        return look_up(addresses.get(host, host), *arguments, **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(socket, "getaddrinfo", getaddrinfo)
        # A proxy of the developer's shell is bypassed for loopback addresses, but not for names.
        exempt = os.environ.get("NO_PROXY") or os.environ.get("no_proxy", "")
        for variable in ("NO_PROXY", "no_proxy"):
            patch.setenv(variable, ",".join(filter(None, [exempt, *addresses])))
        yield


@contextmanager
def in_the_mount_namespace(addresses: Mapping[str, str]) -> Iterator[bool]:
    """Add the names to /etc/hosts as the suite's private mount namespace shows it.

    Gives whether they resolve now. They do not where a daemon outside the namespace answers.
    """
    lines = "".join(f"{address} {name}\n" for name, address in addresses.items())
    with ExitStack() as stack:
        copy = Path(stack.enter_context(tempfile.TemporaryDirectory()), _HOSTS.name)
        try:
            copy.write_bytes(_HOSTS.read_bytes() + f"\n{lines}".encode())
            copy.chmod(0o644)
            stack.enter_context(covered_file(_HOSTS, copy))
            resolves = all(socket.gethostbyname(name) == addresses[name] for name in addresses)
        except OSError:
            resolves = False
        yield resolves
