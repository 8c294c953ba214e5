"""Takes Secrets away from a worker, however broad its rights are."""

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Final

from emulator.cluster import Cluster
from emulator.contracts import Json
from emulator.faults import Refuse
from spec_tests import contract, judging
from spec_tests.scenario import World
from spec_tests.targets import Inapplicable

_RBAC: Final = "rbac.authorization.k8s.io/v1"


def secrets_unreadable(world: World, namespace: str) -> AbstractContextManager[None]:
    """Keep the worker from reading a namespace's Secrets during the block.

    Raises:
        Inapplicable: that would mean editing a role such as cluster-admin on a real cluster.
    """
    judging.provoke_refusals()
    name = world.backend.worker_user.rpartition(":")[2]
    bindings = world.api.list(_RBAC, "ClusterRoleBinding")
    named = {
        binding["roleRef"]["name"]
        for binding in bindings
        if any(subject["name"] == name for subject in binding.get("subjects") or ())
    }
    roles = [
        found
        for found in world.api.list(_RBAC, "ClusterRole")
        if found["metadata"]["name"] in named
        and any("secrets" in rule.get("resources", ()) for rule in found.get("rules") or ())
    ]
    if roles:
        return _roles_narrowed(world, name, roles)
    if isinstance(world.backend.cluster, Cluster):
        return _requests_refused(world, namespace)
    raise Inapplicable("no ClusterRole of the worker names Secrets, so none can be narrowed")


@contextmanager
def _requests_refused(world: World, namespace: str) -> Iterator[None]:
    """Have the emulator refuse every program a namespace's Secrets, and lists of all Secrets."""
    faults = world.backend.cluster.faults
    refusal = Refuse(403, message="the test has taken away the permission to read Secrets")
    rules = [faults.add(refusal, resource="secrets", namespace=each) for each in (namespace, "")]
    try:
        yield
    finally:
        for rule in rules:
            faults.remove(rule)


@contextmanager
def _roles_narrowed(world: World, name: str, roles: list[Json]) -> Iterator[None]:
    """Remove Secrets from the ClusterRoles of the worker's account, which is called `name`."""
    # The Settings are a Secret too, and the rule says nothing of a worker without them.
    space = contract.OPERATOR_NAMESPACE
    metadata = {"name": "test-settings", "namespace": space}
    reading = {"apiGroups": [""], "resources": ["secrets"], "verbs": ["get", "list", "watch"]}
    binding = {
        "roleRef": {"apiGroup": _RBAC.partition("/")[0], "kind": "Role", "name": "test-settings"},
        "subjects": [{"kind": "ServiceAccount", "name": name, "namespace": space}],
    }
    kept: dict[str, Json] = {"Role": {"rules": [reading]}, "RoleBinding": binding}
    for its_kind, body in kept.items():
        world.api.create({"apiVersion": _RBAC, "kind": its_kind, "metadata": metadata} | body)
    for role in roles:
        # A real API server refuses a rule without resources.
        others = [rule for rule in role["rules"] if rule.get("resources") != ["secrets"]]
        _set_rules(world, role["metadata"]["name"], [*map(_without_secrets, others)])
    try:
        yield
    finally:
        for role in roles:
            _set_rules(world, role["metadata"]["name"], role["rules"])
        for its_kind in kept:
            world.api.delete(_RBAC, its_kind, "test-settings", namespace=space)


def _without_secrets(rule: Json) -> Json:
    """Return a role's rule that grants the same, but nothing on Secrets."""
    if "secrets" not in rule.get("resources", ()):
        return rule
    return rule | {"resources": [r for r in rule["resources"] if r != "secrets"]}


def _set_rules(world: World, role: str, rules: list[Json]) -> None:
    """Replace a ClusterRole's rules."""
    found = world.api.get(_RBAC, "ClusterRole", role)
    world.api.update(found | {"rules": rules})
    world.advance(0)
