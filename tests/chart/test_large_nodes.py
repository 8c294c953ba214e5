"""The chart's memory request covers its download streams, by default and on large nodes."""

from typing import Any

import pytest

from gpustack_delivery.cli.processes.model_manager import add_arguments
from gpustack_delivery.decisions.node.streams import MODEST_BYTES_PER_SECOND, memory_bytes
from gpustack_delivery.decisions.settings import DOWNLOAD_CONCURRENCY
from gpustack_delivery.download.limits import AHEAD_PIECES
from gpustack_delivery.httpd.writing import FILE_BUFFER_BYTES
from gpustack_delivery.node.process import options_of
from gpustack_delivery.store.incoming.buffers import READER_PIECES
from gpustack_delivery.store.workers import PIECE_BYTES
from gpustack_delivery.terminal import Parser
from tests.chart.charts import LARGE_NODES
from tests.chart.test_chart_in_production import container, pod


@pytest.mark.parametrize(
    ("values", "rate"),
    [({}, MODEST_BYTES_PER_SECOND), (LARGE_NODES, 1e12)],
    ids=["500 MB/s", "large"],
)
def test_the_plugin_requests_the_memory_of_its_streams(values: dict[str, Any], rate: float) -> None:
    """The request must cover the streams' buffers in addition to the plugin's own 95 MiB."""
    plugin = container(pod(values, "DaemonSet"), "main")
    parser = Parser(prog="plugin")
    add_arguments(parser)
    flags = [word for word in plugin["args"] if word.startswith("--")]
    options = options_of(parser.parse_args([*flags, "--node-name=node", "--namespace=system"]))
    worker = pod(values, "Deployment")["containers"][0]
    seeds = {each["name"]: each.get("value") for each in worker["env"]}
    streams = int(seeds.get(DOWNLOAD_CONCURRENCY.seed_variable, DOWNLOAD_CONCURRENCY.default))
    peers = options.peer_sync
    assert peers.max_serving_streams == 2 * peers.streams_per_source
    pieces = streams * (AHEAD_PIECES + READER_PIECES * options.buffer_pieces)
    needed = min(pieces * PIECE_BYTES, memory_bytes(rate, options.buffer_pieces))
    needed += peers.max_serving_streams * FILE_BUFFER_BYTES
    requested = plugin["resources"]["requests"]["memory"]
    assert int(requested.removesuffix("Mi")) >= 95 + (needed >> 20)
