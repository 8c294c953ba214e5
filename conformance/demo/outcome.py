"""The demo's measurements, as a summary for the terminal and as the output of `--json`."""

from collections import Counter
from dataclasses import dataclass, field

from conformance.demo.screen import Screen, format_size
from gpustack_delivery.api_types.resources import Json


@dataclass(slots=True)
class Outcome:
    """The demo's measurements.

    `received` is each node's own count of bytes by source, `hub` or `peer`; `waits` is the node of
    each Pod that ran, and its seconds until then; `broken` holds the checks that failed.
    """

    repository: str
    hub: str = ""
    emulated_hub: bool = False
    commit: str = ""
    digest: str = ""
    file_count: int = 0
    model_bytes: int = 0
    kernel_mounts: bool = False
    received: dict[str, Counter[str]] = field(default_factory=dict)
    waits: dict[str, tuple[str, float]] = field(default_factory=dict)
    mounts: dict[str, int] = field(default_factory=dict)
    broken: list[str] = field(default_factory=list)

    @property
    def ok(self) -> bool:
        """Return whether every check passed."""
        return not self.broken

    @property
    def size(self) -> str:
        """Return the model's number of files and its size, in words."""
        files = "file" if self.file_count == 1 else "files"
        return f"{self.file_count} {files}, {format_size(self.model_bytes)}"

    def total_bytes(self, source: str) -> int:
        """Return the bytes that all nodes together received from `hub` or from `peer`."""
        return sum(counts[source] for counts in self.received.values())

    def to_wire(self) -> Json:
        """Return the object that `--json` prints."""
        return {
            "ok": self.ok,
            "repository": self.repository,
            "commit": self.commit,
            "emulatedHub": self.emulated_hub,
            "digest": self.digest,
            "nodes": len(self.received),
            "mounts": self.mounts,
            "hubBytes": self.total_bytes("hub"),
            "peerBytes": self.total_bytes("peer"),
            "modelBytes": self.model_bytes,
            "kernelMounts": self.kernel_mounts,
            "broken": self.broken,
        }

    def show(self, screen: Screen) -> None:
        """Print the model, and where each node got it from."""
        hub = self.hub
        if self.emulated_hub:
            hub += " (emulated)"
        screen.rows([], [["model", f"{self.repository}, {self.size}"], ["from", hub]])
        screen.say("")
        screen.rows(
            ["NODE", "FROM THE HUB", "FROM A NODE", "PODS RAN AFTER"],
            [
                [node, format_size(counts["hub"]), format_size(counts["peer"]), self._pods(node)]
                for node, counts in self.received.items()
            ],
        )
        screen.say("(each node's gpustack_model_manager_download_bytes_total)")
        screen.say("")

    def _pods(self, node: str) -> str:
        waits = self.waits.items()
        return ", ".join(f"{pod} {seconds:.1f} s" for pod, (on, seconds) in waits if on == node)
