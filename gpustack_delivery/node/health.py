"""Whether the cache can be used: taken at the start, and looked at in every round of the reporter.

A cache whose filesystem does not answer is no reason to be away: unmounting needs the mount table
alone, and kubelet has nobody else to ask for it. So the plugin starts without what it cannot read,
mounts and removes nothing, says why, and takes the cache as soon as it answers. What a person must
mend, a wrong flag or a foreign root, ends the start.

Rules: NS-AUT-14, NS-REF-04..06, NS-GC-08, NS-RES-15.
"""

from __future__ import annotations

import logging

from gpustack_delivery.errors import ConfigurationFault, HostFault, as_host_fault
from gpustack_delivery.node.cache import is_unavailable
from gpustack_delivery.node.collector import NodeCache
from gpustack_delivery.ports import Clock, Mounts

_log = logging.getLogger(__name__)


class Health:
    """The state of one cache. `start` comes first, then one thread calls `check`."""

    def __init__(self, cache: NodeCache, mounts: Mounts, clock: Clock) -> None:
        self._cache = cache
        self._mounts = mounts
        self._clock = clock
        self._opened = False
        self._problem = ""

    @property
    def problem(self) -> str:
        """Return what is wrong with the cache or with what is known of it, "" if nothing is."""
        return self._problem

    def start(self) -> None:
        """Take the cache if its filesystem answers, and make memory what it and the mounts say.

        Raises:
            ConfigurationFault, HostFault: somebody must mend it first.
        """
        try:
            self._open()
        except HostFault as fault:
            if not is_unavailable(fault):
                raise
            self._set_problem(fault)
        else:
            self.check()

    def check(self) -> None:
        """Catch up on what could not be done yet, and see whether the cache can be used now."""
        try:
            if not self._opened:
                self._open()
            if not self._cache.references.rebuilt:
                self._rebuild()
            self._cache.root.probe()
        except (ConfigurationFault, HostFault) as fault:
            self._set_problem(fault)
            return
        if self._problem:
            _log.info("the cache can be used again")
        self._problem = ""

    def _set_problem(self, fault: ConfigurationFault | HostFault) -> None:
        if str(fault) != self._problem:
            _log.error("nothing new is mounted: %s detail=%s", fault, fault.detail)
        self._problem = str(fault)

    def _open(self) -> None:
        """Open the root, read what is remembered, and clear what no attempt owns."""
        cache = self._cache
        cache.root.open()
        try:
            with as_host_fault("the cache cannot be read"):
                cache.digest_records.load()
                cache.trees.load()
                cache.waiting.load()
                cache.partials.discard_orphans(cache.digest_records.all().keys())
            # A marker that could not be read counts as none: what is missing must not be an outage.
            cache.root.probe(writable=False)
        except BaseException:
            cache.root.close()
            raise
        self._opened = True

    def _rebuild(self) -> None:
        """Learn from the live mounts what is in use, and clear what is not and is no tree."""
        cache = self._cache
        try:
            table = self._mounts.table()
        except HostFault as fault:
            message = f"the references on this node cannot be read: {fault}"
            raise HostFault(message, detail=fault.detail) from fault
        with as_host_fault("the cache cannot be read"):
            for digest in cache.references.rebuild(table):
                if cache.trees.has(digest):
                    self._record_last_use(digest)
            cache.trees.discard_unmarked(cache.references.digests())
            cache.trees.empty_trash(mount.root for mount in table)

    def _record_last_use(self, digest: str) -> None:
        """Note that a tree was in use until now, for all that is known; a full disk hinders not."""
        try:
            self._cache.digest_records.update(digest, used_at=self._clock.now())
        except HostFault as fault:
            _log.error("last use not recorded: digest=%s detail=%s", digest, fault.detail)
