"""Merges local resources and those of extension servers into one discovery.

Built-in groups come in the order in which a real server lists them. The others follow by the
priority that their APIServices ask for, then by name; versions within a group likewise, then by
how stable and new they are. An APIService of another server takes a version over.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from emulator.contracts import Json, Resource
from emulator.discovery.lists import GROUP_PRIORITIES, aggregated, resource_list, version_rank

_CUSTOM = (1000, 100)


@dataclass(frozen=True, slots=True)
class RemoteVersion:
    """A group version of an extension server, with the resources that the server lists."""

    group: str
    version: str
    priorities: tuple[int, int]  # of the group, and of the version within it
    available: bool
    resources: tuple[Json, ...] = ()


@dataclass(frozen=True, slots=True)
class Version:
    """One version of a group; either served here, or by the server in `remote`."""

    name: str
    resources: Sequence[Resource] = ()
    remote: RemoteVersion | None = None

    @property
    def rank(self) -> tuple[int, tuple[int, int, int, str]]:
        if self.remote:
            priority = self.remote.priorities[1]
        else:
            priority = _CUSTOM[1]
        return -priority, version_rank(self.name)

    def discovered(self) -> Json:
        """Return the version as aggregated discovery shows it."""
        if self.remote is not None:
            resources = aggregated(self.remote.resources, self.remote.group, self.name)
        else:  # built-in kinds do not repeat their group
            group = next((one.group for one in self.resources if one.custom), "")
            version = self.name if group else ""
            resources = aggregated(resource_list(self.resources), group, version)
        freshness = "Current"
        if self.remote is not None and not self.remote.available:
            freshness = "Stale"
        return {"version": self.name, "resources": resources, "freshness": freshness}


@dataclass(frozen=True, slots=True)
class Group:
    """One API group and its versions, the preferred one first."""

    name: str
    versions: Sequence[Version]

    def entry(self) -> Json:
        """Return the group as the list of groups shows it."""
        versions = [
            {"groupVersion": f"{self.name}/{one.name}", "version": one.name}
            for one in self.versions
        ]
        return {"name": self.name, "versions": versions, "preferredVersion": versions[0]}

    def discovered(self) -> Json:
        """Return the group as aggregated discovery shows it."""
        versions = [one.discovered() for one in self.versions]
        metadata = {"name": self.name} if self.name else {}
        return {"metadata": metadata, "versions": versions}


def merged(resources: Iterable[Resource], remotes: Iterable[RemoteVersion] = ()) -> list[Group]:
    """Return all local and aggregated API groups except the core one, in discovery order."""
    versions: dict[tuple[str, str], Version] = {}
    by_version: dict[tuple[str, str], list[Resource]] = {}
    for resource in resources:
        if resource.group:
            by_version.setdefault((resource.group, resource.version), []).append(resource)
    for (group, version), held in by_version.items():
        versions[group, version] = Version(version, held)
    priorities: dict[str, int] = dict.fromkeys((group for group, _ in by_version), _CUSTOM[0])
    for remote in remotes:
        versions[remote.group, remote.version] = Version(remote.version, remote=remote)
        before = priorities.get(remote.group, 0)
        priorities[remote.group] = max(before, remote.priorities[0])
    groups: dict[str, list[Version]] = {}
    for (group, _), held_version in versions.items():
        groups.setdefault(group, []).append(held_version)
    order = {name: place for place, name in enumerate(GROUP_PRIORITIES)}
    return sorted(
        (Group(name, sorted(held, key=lambda one: one.rank)) for name, held in groups.items()),
        key=lambda one: (order.get(one.name, len(order)), -priorities[one.name], one.name),
    )
