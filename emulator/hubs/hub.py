"""The base class of the hubs: repositories, users and two servers.

The hub serves the API and small files and redirects to a content host for large ones. The two have
different addresses, so a client that forwards its token is noticed.
"""

import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Self

from emulator.certificates import Authority, server_context
from emulator.clock import SystemClock
from emulator.contracts import Clock
from emulator.http_server import Request, Response, Server
from emulator.hubs.content_host import ContentHost
from emulator.hubs.errors import HubError
from emulator.hubs.faults import Faults
from emulator.hubs.replies import HubReply, Subject, text_reply
from emulator.hubs.repository import CommittedFile, Files, LfsRule, Repository
from emulator.hubs.request_log import RequestLog

NAME = "hub.test"
"""A name in the hub's certificate that is not in DNS, so only a proxy can resolve it."""
CONTENT_ADDRESS = "127.0.0.2"


class Hub(ABC):
    """The base of a fake model hub and its CDN, with injected `faults` and logged `requests`.

    `clock` times signed URLs, faults and the log. With an `authority` both hosts serve HTTPS.
    """

    default_branch = "main"
    range_status = 206
    endpoint_path = ""  # such as "/mirror"; nothing is served outside it
    host_name = ""  # stands for the address in URLs; the caller makes it resolve
    content_host_name = ""

    def __init__(
        self,
        *,
        clock: Clock | None = None,
        authority: Authority | None = None,
        host: str = "127.0.0.1",
        content_host: str = CONTENT_ADDRESS,
        port: int = 0,
    ) -> None:
        clock = clock or SystemClock()
        self.faults = Faults(clock)
        self.requests = RequestLog(clock)
        self.content = ContentHost(clock, self.range_status)
        self._lock = threading.Lock()
        self._lifecycle_lock = threading.Lock()  # serializes `start` and `stop`
        self._repositories: dict[str, Repository] = {}
        self._users: dict[str, str] = {}
        self._authority = authority
        self.address = host
        self.content_address = content_host
        hosts = [host, content_host, "localhost", NAME]
        tls = None
        if authority:
            tls = server_context(authority.issue("hub", hosts))
        self._hub = Server(self._serve_hub, name="hub", host=host, port=port, tls=tls)
        self._cdn = Server(self._serve_content, name="cdn", host=content_host, tls=tls)

    @property
    def url(self) -> str:
        """Return the hub's endpoint, without a final slash."""
        return self.origin + self.endpoint_path

    @property
    def origin(self) -> str:
        """Return the scheme, host and port of the endpoint."""
        return self._hub.url.replace(self.address, self.host_name or self.address, 1)

    @property
    def port(self) -> int:
        return self._hub.port

    @property
    def content_url(self) -> str:
        name = self.content_host_name or self.content_address
        return self._cdn.url.replace(self.content_address, name, 1)

    @property
    def ca_pem(self) -> str:
        """The CA certificate that clients must trust; "" for plain HTTP."""
        if not self._authority:
            return ""
        return self._authority.certificate_pem

    def add_repository(
        self,
        name: str,
        source: Files,
        *,
        private: bool = False,
        gated: bool = False,
        readers: Iterable[str] = (),
        lfs: LfsRule | None = None,
    ) -> Repository:
        """Serve a folder, or contents by path, as the default branch of a new repository.

        Args:
            private: only `readers` know that it exists.
            gated: everybody sees it, only `readers` may have its files.
            readers: users, as `add_token` names them.
            lfs: which files are stored in LFS.

        Raises:
            HubError: the folder cannot be served, or the name is taken.
        """
        repository = Repository(name, private=private, gated=gated, readers=readers, lfs=lfs)
        repository.commit(source, branch=self.default_branch)
        with self._lock:
            if name in self._repositories:
                raise HubError(f"there is a repository {name!r} already")
            self._repositories[name] = repository
        return repository

    def remove_repository(self, name: str) -> None:
        """Remove a repository; its signed URLs keep working, as on a real hub."""
        with self._lock:
            self._repositories.pop(name, None)

    def add_token(self, token: str, user: str) -> None:
        with self._lock:
            self._users[token] = user

    def remove_token(self, token: str) -> None:
        """Revoke a token."""
        with self._lock:
            self._users.pop(token, None)

    def start(self) -> Self:
        """Listen; a restart keeps the ports."""
        with self._lifecycle_lock:
            self.faults.set_blocking(blocking=True)
            self._cdn.start()
            try:
                self._hub.start()
            except OSError:
                self._cdn.stop()
                raise
        return self

    def stop(self) -> None:
        """Close open connections and refuse new ones."""
        with self._lifecycle_lock:
            self.faults.set_blocking(blocking=False)
            self._hub.stop(drain_seconds=0.0)
            self._cdn.stop(drain_seconds=0.0)

    def accept_plain_http(self) -> None:
        """Let a hub on HTTPS also answer plain HTTP, under the same host and port."""
        self._hub.also_plain = True

    def stop_content_host(self) -> None:
        """Refuse connections to the content host only."""
        self._cdn.stop(drain_seconds=0.0)

    def start_content_host(self) -> None:
        """Let the content host listen again, on its port."""
        self._cdn.start()

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(self, *_: object) -> None:
        self.stop()

    @abstractmethod
    def reply_to(self, request: Request) -> tuple[HubReply, Subject]:
        """Handle a request to the hub's API host, whose `path` is relative to the endpoint."""

    def find_repository(self, name: str) -> Repository | None:
        return self._repositories.get(name)

    def find_user(self, token: str) -> str | None:
        return self._users.get(token)

    def signed_url(self, file: CommittedFile, only_range: str = "") -> str:
        """Return a signed URL of a file on the content host, or of one range of it."""
        return self.content_url + self.content.signed_path(file, only_range)

    def _serve_hub(self, request: Request) -> Response:
        if not request.path.startswith(f"{self.endpoint_path}/"):
            return self._serve("hub", request, self._outside_the_endpoint)
        relative = replace(request, path=request.path.removeprefix(self.endpoint_path))
        return self._serve("hub", relative, self.reply_to, self.endpoint_path)

    def _outside_the_endpoint(self, request: Request) -> tuple[HubReply, Subject]:
        return text_reply(404, f"this hub is served below {self.endpoint_path}"), Subject()

    def _serve_content(self, request: Request) -> Response:
        return self._serve("cdn", request, self.content.reply_to)

    def _serve(
        self,
        host: str,
        request: Request,
        reply_to: Callable[[Request], tuple[HubReply, Subject]],
        endpoint_path: str = "",
    ) -> Response:
        entry = self.requests.begin(host, request, endpoint_path=endpoint_path)
        try:
            reply, subject = reply_to(request)
            response = self.faults.respond(request, subject, reply)
        except BaseException:
            self.requests.end(entry, 0)
            raise
        entry.status = response.status
        response.done = lambda sent_bytes: self.requests.end(entry, sent_bytes)
        return response
