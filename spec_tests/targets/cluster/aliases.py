"""Lets tests that share one worker all use the same names.

Nearly every test has a namespace `team-a`, a node `node-a` and a repository `acme/tiny`. On the way
to the API server, a lane's client appends the lane's name to these, as in `team-a-gw3`. It removes
that suffix from the answers, and hides the objects of other lanes. A lane is one of the parallel
pytest-xdist processes.
"""

import re
from collections.abc import Callable, Mapping
from typing import Any, Final

from emulator.contracts import Json
from spec_tests.strict_dict import StrictDict
from spec_tests.targets.cluster.kubernetes_api import KubernetesClient, ProxyUserClient

LANE: Final = r"gw\d+"
"""Matches the name of a lane, which is that of its pytest-xdist process."""
_CLUSTER_SCOPED: Final = {"Namespace", "Node", "ModelStore", "InstanceType"}
_WHOLE_NAME: Final = re.compile(r"(?:(?<=/)|(?<=%3D))[\w.-]+")
"""Matches a segment of a path, or a value in an encoded selector."""


class Aliases:
    """Keeps parallel test processes apart by suffixing names in API requests with `-LANE`.

    This applies to all repositories, and to the cluster-scoped objects that the process creates.
    """

    def __init__(self, lane: str) -> None:
        self._suffix = f"-{lane}"
        self._names: set[str] = set()

    def learn(self, created: Json) -> None:
        """Remember a new cluster-scoped object's name, to add this process's suffix to it."""
        if created.get("kind") in _CLUSTER_SCOPED:
            self._names.add(created["metadata"]["name"])

    def path(self, path: str) -> str:
        """Return a URL path and query with this process's suffix on its cluster-scoped names."""
        return _WHOLE_NAME.sub(lambda found: self._alias("", found[0]), path)

    def outgoing(self, value: Any) -> Any:
        """Return a copy of a request's JSON, with this test process's suffix added to names.

        Those are the names of repositories, and of cluster-scoped objects that it has created.
        """
        return _renamed("", value, self._alias)

    def incoming(self, answer: Json) -> Json:
        """Return an API response without this process's name suffix or others' objects."""
        items = answer.get("items")
        if items:
            answer = {**answer, "items": [item for item in items if not self._is_foreign(item)]}
        return dict(_renamed("", answer, self._original))

    def _alias(self, key: str, text: str) -> str:
        if key == "repository" or text in self._names:
            return text + self._suffix
        return text

    def _original(self, key: str, text: str) -> str:
        name = text.removesuffix(self._suffix)
        if self._alias(key, name) == text:
            return name
        return text

    def _is_foreign(self, item: Json) -> bool:
        scope = item["metadata"].get("namespace") or item["metadata"]["name"]
        return bool(re.search(f"-{LANE}$", scope)) and not scope.endswith(self._suffix)


def _renamed(key: str, value: Any, rename: Callable[[str, str], str]) -> Any:
    if isinstance(value, Mapping):
        return {name: _renamed(name, each, rename) for name, each in value.items()}
    if isinstance(value, (list, tuple)):
        return [_renamed(key, each, rename) for each in value]
    if isinstance(value, str):
        return rename(key, value)
    return value


class _LaneUserClient(ProxyUserClient):
    def __init__(self, url: str, user: str, extra: Mapping[str, str], aliases: Aliases) -> None:
        super().__init__(url, user, aliases.outgoing(extra))
        self._aliases = aliases

    def request(self, method: str, path: str, body: Any = None, **how: Any) -> tuple[int, Json]:
        aliases = self._aliases
        if method == "POST":
            aliases.learn(body)
        status, answer = super().request(method, aliases.path(path), aliases.outgoing(body), **how)
        return status, StrictDict(aliases.incoming(answer), f"{method} {path}")


class LaneClient(KubernetesClient):
    """An API client for one of several parallel test processes, which keeps their names apart.

    It applies `Aliases` to everything but watches.
    """

    def __init__(self, url: str, lane: str) -> None:
        self._aliases = Aliases(lane)
        super().__init__(url)

    def as_user(self, user: str, extra: Mapping[str, str]) -> ProxyUserClient:
        """Return an HTTP client that impersonates a user, and has the same aliases."""
        return _LaneUserClient(self.url, user, extra, self._aliases)

    def text(self, path: str) -> str:
        """Return a plain-text response, such as a log."""
        return super().text(self._aliases.path(path))
