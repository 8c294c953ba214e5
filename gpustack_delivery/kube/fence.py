"""A Kubernetes client that writes only while this replica is the leader.

A reconcile may outlast the Lease, and its writes would race with the next leader's.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import ParamSpec, TypeVar

from gpustack_delivery.errors import UnreachableError
from gpustack_delivery.ports import Kube

_Arguments = ParamSpec("_Arguments")
_Result = TypeVar("_Result")


class FencedKube:
    """A `ports.Kube` whose writes raise UnreachableError unless `leading()` is true."""

    def __init__(self, kube: Kube, leading: Callable[[], bool]) -> None:
        self._kube = kube
        self._leading = leading
        self.get = kube.get
        self.get_raw = kube.get_raw
        self.list_page = kube.list_page
        self.watch = kube.watch
        self.create = self._fenced(kube.create)
        self.update = self._fenced(kube.update)
        self.apply = self._fenced(kube.apply)
        self.merge_patch = self._fenced(kube.merge_patch)
        self.delete = self._fenced(kube.delete)

    def within(self, seconds: float) -> FencedKube:
        """Return a client with another timeout that also writes only while this replica leads."""
        return FencedKube(self._kube.within(seconds), self._leading)

    def _fenced(self, write: Callable[_Arguments, _Result]) -> Callable[_Arguments, _Result]:
        def fenced(*args: _Arguments.args, **kwargs: _Arguments.kwargs) -> _Result:
            if not self._leading():
                raise UnreachableError("this replica no longer leads; the next leader retries")
            return write(*args, **kwargs)

        return fenced
