"""API servers without access control, and objects for tests."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from emulator.api import Api
from emulator.api_server import ApiServer
from emulator.client import Client
from emulator.contracts import Admission, Attributes, Caller, Json
from emulator.errors import failure
from emulator.http_server import Request
from emulator.state import State
from tests.emulator.replay import FOLDER, Session, SteppingClock

ROOT_CA = "-----BEGIN CERTIFICATE-----\n-----END CERTIFICATE-----\n"
MAPS = "/api/v1/namespaces/default/configmaps"
MERGE = "application/merge-patch+json"
WIDGETS = "/apis/rig.example.io/v1/namespaces/{}/widgets"
DEFINITIONS = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
_OPEN = {"type": "object", "x-kubernetes-preserve-unknown-fields": True}


class AlwaysAdmin:
    """Authenticates every request as the admin."""

    def authenticate(self, request: Request) -> Caller:
        agent = request.headers.get("User-Agent") or ""
        return Caller("admin", ("system:masters", "system:authenticated"), user_agent=agent)


@contextmanager
def session(*, controllers: bool = False) -> Iterator[Session]:
    """Open a replay session on a new API server with the namespaces t1 and t2 and the Widget CRD.

    Controllers are off by default, because most recordings were made without them.
    """
    api = Api(
        State(SteppingClock()),
        root_ca=ROOT_CA if controllers else "",
        controllers=controllers,
    )
    try:
        opened = Session(api, ApiServer(api, AlwaysAdmin()))
        create_recorded_objects(opened)
        yield opened
    finally:
        api.close()


def create_recorded_objects(opened: Session) -> None:
    """Create the namespaces and the CRD that all recordings assume."""
    for name in ("t1", "t2"):
        opened.make("POST", "/api/v1/namespaces", {"metadata": {"name": name}})
    opened.make("POST", DEFINITIONS, (FOLDER / "golden" / "widgets.json").read_bytes())


def definition(plural: str, kind: str, *, status: bool = True) -> dict[str, Any]:
    """Return a CRD of the group rig.example.io that accepts any spec and status."""
    schema = {"type": "object", "properties": {"spec": _OPEN, "status": _OPEN}}
    version: dict[str, Any] = {
        "name": "v1", "served": True, "storage": True, "schema": {"openAPIV3Schema": schema},
    }  # fmt: skip
    if status:
        version["subresources"] = {"status": {}}
    names = {
        "plural": plural, "singular": kind.lower(), "kind": kind, "listKind": f"{kind}List",
    }  # fmt: skip
    return {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": f"{plural}.rig.example.io"},
        "spec": {
            "group": "rig.example.io",
            "scope": "Namespaced",
            "names": names,
            "versions": [version],
        },
    }


def widget(name: str, spec: dict[str, Any] | None = None, **metadata: Any) -> dict[str, Any]:
    return {
        "apiVersion": "rig.example.io/v1",
        "kind": "Widget",
        "metadata": {"name": name, **metadata},
        "spec": spec or {"size": 2},
    }


def unrelated_write(opened: Session) -> None:
    """Increment the resourceVersion with an unrelated write."""
    body = {"metadata": {"generateName": "elsewhere-"}}
    opened.make("POST", "/api/v1/namespaces/kube-public/configmaps", body)


def made(namespace: str, *objects: dict[str, Any]) -> Callable[[Session], None]:
    """Return a hook that creates widgets in a namespace."""

    def before(opened: Session) -> None:
        for object_ in objects:
            opened.make("POST", WIDGETS.format(namespace), object_)

    return before


@contextmanager
def running(admission: Admission | None = None) -> Iterator[Client]:
    """Run an API server, and yield a client for its administrator."""
    state = State(SteppingClock())
    state.admission = admission
    api = Api(state)
    try:
        yield Client(api)
    finally:
        api.close()


def config_map(name: str, **data: str) -> Json:
    return {
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"name": name, "namespace": "default"},
        "data": data,
    }


class DenyDeletion:
    """An admission plugin that refuses the next `refusals` deletions of the object "dependent"."""

    def __init__(self, code: int = 403) -> None:
        self.refusals, self.code = 0, code  # how often to refuse, and how

    def mutate(self, attributes: Attributes, warn: Callable[[str], None]) -> Json | None:
        """Change nothing."""

    def validate(self, attributes: Attributes, warn: Callable[[str], None]) -> None:
        """Refuse a deletion, `refusals` times."""
        old = attributes.old_object or {"metadata": {}}
        dependent = old["metadata"].get("name") == "dependent"
        if self.refusals and dependent and attributes.operation == "DELETE":
            self.refusals -= 1
            raise failure(self.code, "Forbidden", "closed")
