"""Downloads: all files of one attempt, in parallel, verified and made durable while they arrive.

    NodeDownloadLimits  one a node: concurrency, bandwidth and memory that all downloads share
    Downloader          one a configuration of `spec.hub`; `fetch` does an attempt's downloading
    TargetFile          a file to fetch: manifest entry, URL, destination
    Mirror              one of several servers that a `fetch` reads from at once
    Cancellation        ends one attempt from any thread
    resumable           what a `fetch` would not ask for again
    start_over          has it ask again for files that are not whole
    disk_fault          what a refusal of the filesystem means for an attempt

Modules, lowest first: `responses` judges responses, `limits` and `cancellation` stand alone,
`checkpoints` keeps checkpoints, `writing` puts bytes on their place, `fetching` gets one segment,
`files` and `work` know what is left, `durability` makes it durable, `engine` runs the threads.
"""

from __future__ import annotations

from gpustack_delivery.node.downloading.cancellation import Cancellation
from gpustack_delivery.node.downloading.checkpoints import (
    TargetFile,
    resumable,
    resumable_bytes,
    start_over,
)
from gpustack_delivery.node.downloading.engine import Downloader
from gpustack_delivery.node.downloading.files import DownloadOptions, disk_fault
from gpustack_delivery.node.downloading.limits import NodeDownloadLimits, RequestSlots
from gpustack_delivery.node.downloading.mirrors import Mirror

__all__ = [
    "Cancellation",
    "DownloadOptions",
    "Downloader",
    "Mirror",
    "NodeDownloadLimits",
    "RequestSlots",
    "TargetFile",
    "disk_fault",
    "resumable",
    "resumable_bytes",
    "start_over",
]
