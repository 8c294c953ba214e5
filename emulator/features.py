"""Behaviour that depends on the Kubernetes version, by the release that enables it by default."""

import re
from dataclasses import dataclass
from typing import Final

OLDEST_MINOR: Final = 29
NEWEST_MINOR: Final = 38
_VERSION: Final = re.compile(r"v?1\.([0-9]{1,3})(?:\.[0-9]{1,3})?")


@dataclass(frozen=True, slots=True)
class Features:
    """The version-dependent behaviour of one minor version of Kubernetes."""

    minor: int

    @classmethod
    def of(cls, kubernetes: str) -> Features:
        """Parse a version such as "1.30" or "v1.36.2". Raises ValueError if it is unsupported."""
        match = _VERSION.fullmatch(kubernetes)
        if match is None or not OLDEST_MINOR <= int(match[1]) <= NEWEST_MINOR:
            raise ValueError(
                f"unsupported Kubernetes version: {kubernetes!r}; choose one from "
                f"1.{OLDEST_MINOR} to 1.{NEWEST_MINOR}"
            )
        return cls(int(match[1]))

    @property
    def token_names_node(self) -> bool:
        """Return whether the token of a Pod carries the node the Pod runs on."""
        return self.minor >= 30

    @property
    def token_has_id(self) -> bool:
        """Return whether a token has an id of its own, shown as the credential id."""
        return self.minor >= 30

    @property
    def ratchets(self) -> bool:
        """Return whether an update may leave invalid parts of a custom resource as they are."""
        return self.minor >= 30

    @property
    def token_binds_node(self) -> bool:
        """Return whether a token can be bound to a Node."""
        return self.minor >= 31

    @property
    def certificate_has_id(self) -> bool:
        """Return whether a client certificate's fingerprint is shown as the credential id."""
        return self.minor >= 32

    @property
    def bookmarks_before_first_write(self) -> bool:
        """Return whether watches get bookmarks for a resource not written since server start."""
        return self.minor >= 33

    @property
    def ratchets_status(self) -> bool:
        """Return whether `ratchets` also holds for the status subresource."""
        return self.minor >= 33

    @property
    def has_name_formats(self) -> bool:
        """Return whether the formats k8s-short-name and k8s-long-name are checked.

        They came with 1.34, and a server checks only what the release before it knew.
        """
        return self.minor >= 35

    @property
    def rules_show_values(self) -> bool:
        """Return whether the error of a CEL rule shows the value, and not its type."""
        return self.minor >= 35

    @property
    def has_number_formats(self) -> bool:
        """Return whether formats such as int32 limit the numbers of a custom resource."""
        return self.minor >= 36

    @property
    def constrained_impersonation(self) -> bool:
        """Return whether impersonation can be granted for single verbs and resources."""
        return self.minor >= 36

    @property
    def names_lower_limits(self) -> bool:
        """Return whether a custom resource's errors have the reasons "too short" and "too few"."""
        return self.minor >= 38


RECORDED: Final = Features(36)
"""The version of most recordings, and of an API server for which none is chosen."""


def full_version(kubernetes: str) -> str:
    """Expand a version: 1.30 becomes v1.30.0."""
    version = kubernetes.removeprefix("v")
    if version.count(".") > 1:
        return f"v{version}"
    return f"v{version}.0"
