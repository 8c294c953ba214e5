"""The emulator's command line.

`up` starts a cluster, prints the path of a kubeconfig first and runs until it is interrupted. `hub
serve DIR` does the same for a standalone hub. `fault FILE COMMAND` injects a fault into a running
cluster; FILE is the control file that `up` prints, and without COMMAND it lists the commands. An
error is one line on standard error and exit status 2.
"""

import argparse
import json
import os
import re
import signal
import sys
from collections.abc import Sequence
from contextlib import ExitStack, closing
from http.client import HTTPConnection, HTTPException
from io import TextIOWrapper
from pathlib import Path
from urllib.parse import urlsplit

from emulator.chart import ChartError, given, render, with_any_image
from emulator.clock import ManualClock
from emulator.clock_service import ClockService
from emulator.cluster import Cluster
from emulator.control import CommandError, Endpoint, run
from emulator.control.actions import address
from emulator.errors import ApiError
from emulator.features import Features
from emulator.gpu import GPU_LABELS, GPU_RESOURCES
from emulator.hubs.errors import HubError
from emulator.hubs.huggingface import HuggingFaceHub
from emulator.kinds.metadata import label_errors
from emulator.terminal import Parser, one_line, plain, whole_number

_STOP_SIGNALS = {signal.SIGINT, signal.SIGTERM}
_MAX_NODES = 254
_FAULT_SECONDS = 60.0
# A repository name that hub clients accept: NAME or ORG/NAME.
_NAME = re.compile(r"(?:(?!\.)[\w.-]{1,96}/)?(?!\.)[\w.-]{1,96}", re.ASCII)


class UsageError(Exception):
    """An invalid flag; the message says how to correct it."""


_EXPECTED = (UsageError, ApiError, ChartError, CommandError, HubError, OSError, ValueError)


def main(argv: Sequence[str] | None = None) -> int:
    """Run one command; return 0, or 2 after an error."""
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, TextIOWrapper):  # its encoding may lack a character
            stream.reconfigure(errors="backslashreplace")
    arguments = _parser().parse_args(argv)
    # Every thread inherits the mask, so only the main thread's sigwait receives these signals.
    before = signal.pthread_sigmask(signal.SIG_BLOCK, _STOP_SIGNALS)
    try:
        with ExitStack() as stack:
            arguments.start(arguments, stack)
            sys.stdout.flush()
            if arguments.blocks:
                signal.sigwait(_STOP_SIGNALS)
    except _EXPECTED as error:
        sys.stderr.write(f"emulator: {one_line(_message(error))}\n")
        return 2
    finally:
        while signal.sigtimedwait(_STOP_SIGNALS, 0):
            pass  # a second signal
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
    return 0


def _message(error: Exception) -> str:
    """Return an error's message without the errno prefix."""
    if isinstance(error, OSError) and error.strerror:
        if error.filename:
            return f"{error.filename}: {error.strerror}"
        return error.strerror
    return str(error)


def _parser() -> Parser:
    parser = Parser(prog="python -m emulator", description=__doc__)
    parser.set_defaults(blocks=True)
    commands = parser.add_subparsers(required=True, metavar="COMMAND")
    _declare_up(commands.add_parser("up", help="run a cluster until interrupted"))
    fault = commands.add_parser("fault", help="inject a fault, or list the fault commands")
    fault.add_argument("file", type=_path, metavar="FILE", help="the control file that up prints")
    fault.add_argument("command", nargs="*", metavar="COMMAND", help="such as 'api.restart'")
    fault.set_defaults(start=_fault, blocks=False)
    hub = commands.add_parser("hub", help="run a standalone model hub").add_subparsers(
        required=True
    )
    serve = hub.add_parser("serve", help="serve a folder as a repository until interrupted")
    serve.add_argument("directory", type=_path, metavar="DIR")
    serve.add_argument(
        "--name", default="", metavar="ORG/NAME", help="local/ and the folder's name"
    )
    serve.set_defaults(start=_serve)
    return parser


def _declare_up(up: argparse.ArgumentParser) -> None:
    up.add_argument(
        "--nodes", type=whole_number(1, _MAX_NODES), default=1, metavar="N", help="node count (1)"
    )
    up.add_argument(
        "--kubernetes", default="1.30", metavar="VERSION", help="the version to emulate (1.30)"
    )
    up.add_argument("--gpu-labels", action="store_true", help="make the nodes look like GPU nodes")
    up.add_argument("--chart", type=_path, metavar="DIR", help="render a Helm chart and apply it")
    up.add_argument(
        "--namespace", type=_label, default="gpustack-system", help="the chart's namespace"
    )
    up.add_argument(
        "--release", type=_label, default="gpustack-delivery", help="the chart's release name"
    )
    for flag, metavar, text in (
        ("--values", "FILE", "override the chart's values with a YAML file"),
        ("--set", "KEY=VALUE", "override one value, such as worker.replicas=2, written as YAML"),
        ("--hub", "DIR=ORG/NAME", "serve a folder as a repository of a hub"),
        (
            "--route",
            "NS/SERVICE=HOST:PORT",
            "the program behind a Service, for its webhooks and APIServices",
        ),
        ("--fault", "COMMAND", "inject a fault at startup, as `fault` does"),
    ):
        value_type = _path if metavar == "FILE" else str
        up.add_argument(
            flag,
            action="append",
            default=[],
            type=value_type,
            metavar=metavar,
            help=f"{text}; may be repeated",
        )
    up.add_argument(
        "--clock",
        type=_path,
        metavar="SOCKET",
        help="use a manual clock and serve it on this socket",
    )
    up.set_defaults(start=_up)


def _up(arguments: argparse.Namespace, stack: ExitStack) -> None:
    """Start the cluster and print how to reach it."""
    try:
        Features.of(arguments.kubernetes)
    except ValueError as error:
        raise UsageError(f"--kubernetes: {error}") from None
    hubs = [_repository(text) for text in arguments.hub]
    objects = []
    values = given(arguments.values, arguments.set)
    if values and arguments.chart is None:
        raise UsageError("--values and --set require --chart")
    if arguments.chart is not None:
        objects = render(
            arguments.chart,
            release=arguments.release,
            namespace=arguments.namespace,
            values=with_any_image(arguments.chart, values),
            kubernetes=arguments.kubernetes,
        )
    routes = dict(map(_route, arguments.route))
    clock = None
    if arguments.clock is not None:
        clock = ManualClock()
    cluster = stack.enter_context(Cluster(kubernetes=arguments.kubernetes, clock=clock))
    cluster.webhooks.routes.update(routes)
    if clock is not None:
        service = ClockService(clock, arguments.clock)
        try:
            service.start()
        except OSError as error:
            why = error.strerror or error
            raise UsageError(f"--clock {str(arguments.clock)!r}: no socket: {why}") from None
        stack.callback(service.stop)
    served = []
    if hubs:
        hub = cluster.add_hub()
        for folder, name in hubs:
            hub.add_repository(name, folder)
            served.append(f"hub {hub.url} serves {plain(str(folder))} as {name}")
    labels = dict(GPU_LABELS) if arguments.gpu_labels else {}
    allocatable = GPU_RESOURCES if arguments.gpu_labels else {}
    for number in range(1, arguments.nodes + 1):
        cluster.add_node(f"node-{number}", labels=labels, allocatable=allocatable)
    if objects:
        namespace = {"apiVersion": "v1", "kind": "Namespace"}
        cluster.apply([{**namespace, "metadata": {"name": arguments.namespace}}, *objects])
    for command in arguments.fault:
        run(cluster, command)
    endpoint = Endpoint(cluster).start()
    stack.callback(endpoint.stop)
    control = cluster.folder / "control"
    endpoint.write(control)
    served.append(f"control {control}")
    version = f"kubernetes v{arguments.kubernetes.removeprefix('v')} at {cluster.url}"
    sys.stdout.write("\n".join([str(cluster.kubeconfig()), version, *served]) + "\n")


def _fault(arguments: argparse.Namespace, _: ExitStack) -> None:
    """Send a fault command to a running cluster, or list the commands; print the response."""
    try:
        control = json.loads(arguments.file.read_text(encoding="utf-8"))
        address = urlsplit(control["url"])
        host = address.hostname or ""
        port = address.port or 0
        headers = {"Authorization": "Bearer {token}".format_map(control)}
    except OSError as error:
        raise UsageError(
            f"{arguments.file} cannot be read ({error.strerror}): name the file that `up` "
            "prints after the word control"
        ) from None
    except AttributeError, KeyError, TypeError, ValueError, RecursionError:
        raise UsageError(f"{arguments.file} is not the control file of a cluster") from None
    if not headers["Authorization"].isprintable():
        raise UsageError(f"{arguments.file} holds a token that is not a valid header value")
    try:
        _send(arguments.command, HTTPConnection(host, port, timeout=_FAULT_SECONDS), headers)
    except (OSError, HTTPException) as error:
        raise UsageError(
            f"the cluster of {arguments.file} is unreachable at {host}:{port}: {_message(error)}"
        ) from None


def _send(command: list[str], connection: HTTPConnection, headers: dict[str, str]) -> None:
    with closing(connection):
        if command:
            body = " ".join(command).encode(errors="surrogateescape")
            connection.request("POST", "/do", body, headers)
        else:
            connection.request("GET", "/", headers=headers)
        response = connection.getresponse()
        text = response.read().decode().strip()
    if response.status != 200:
        raise UsageError(text)
    sys.stdout.write(f"{text}\n")


def _serve(arguments: argparse.Namespace, stack: ExitStack) -> None:
    """Start a hub that serves one folder and print its URL."""
    folder = arguments.directory
    name = arguments.name or f"local/{Path(os.path.realpath(folder)).name}"
    if not _NAME.fullmatch(name):
        raise UsageError(f"{name!r} cannot be a repository's name: give another with --name")
    hub = HuggingFaceHub()
    hub.add_repository(name, folder)
    hub.start()
    stack.callback(hub.stop)
    sys.stdout.write(f"{hub.url}\nserves {plain(str(folder))} as {name}\n")


def _path(text: str) -> Path:
    if not text.strip():
        raise argparse.ArgumentTypeError("must not be empty")
    return Path(text)


def _label(text: str) -> str:
    errors = label_errors(text)
    if errors:
        raise argparse.ArgumentTypeError(f"{text!r}: {errors[0]}")
    return text


def _repository(text: str) -> tuple[Path, str]:
    """Split DIR=ORG/NAME at its last equals sign."""
    folder, _, name = text.rpartition("=")
    if not folder or not _NAME.fullmatch(name) or "/" not in name:
        raise UsageError(f"--hub {text!r}: write it as DIR=ORG/NAME")
    return Path(folder), name


def _route(text: str) -> tuple[tuple[str, str], tuple[str, int]]:
    """Split NS/SERVICE=HOST:PORT."""
    service, _, target = text.partition("=")
    namespace, _, name = service.partition("/")
    try:
        if namespace and name and "/" not in name:
            return (namespace, name), address(target)
    except ValueError:
        pass
    raise UsageError(f"--route {text!r}: write it as NS/SERVICE=HOST:PORT")


if __name__ == "__main__":
    sys.exit(main())
