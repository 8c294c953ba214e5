"""A subprocess that makes and times kubelet's CSI calls.

    python -m tests.performance.kubelet SOCKET

reads one JSON object a line from standard input, until an empty one, and answers each:

    {"do": "cycle", "calls": [...], "least": N}   publish and unpublish the calls in turn, at least
                                                  N times and until {"do": "stop"} comes; answers
                                                  with the seconds of every publish
    {"do": "publish" | "unpublish", "calls": [...], "threads": N}
                                                  each call once; answers with the seconds in all
"""

import json
import queue
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from spec_tests.observe import CsiChannel, PublishCall

Json = dict[str, Any]


def cycle(channel: CsiChannel, request: Json, lines: queue.Queue[str]) -> list[float]:
    """Mount and unmount repeatedly until told to stop, and return the seconds of each mount."""
    calls = [_call(wire) for wire in request["calls"]]
    seconds: list[float] = []
    while len(seconds) < request["least"] or lines.empty():
        call = calls[len(seconds) % len(calls)]
        started = time.monotonic()
        response = channel.publish(call)
        seconds.append(time.monotonic() - started)
        assert response.ok, response
        assert channel.unpublish(call.volume_id, call.target).ok
    return seconds


def call_all(channel: CsiChannel, request: Json) -> float:
    """Make the CSI calls that `request` lists concurrently, and return the elapsed seconds."""
    calls = [_call(wire) for wire in request["calls"]]

    def once(call: PublishCall) -> None:
        if request["do"] == "publish":
            response = channel.publish(call)
        else:
            response = channel.unpublish(call.volume_id, call.target)
        assert response.ok, response

    with ThreadPoolExecutor(request["threads"]) as pool:
        started = time.monotonic()
        list(pool.map(once, calls))
        return time.monotonic() - started


def _call(wire: Json) -> PublishCall:
    return PublishCall(wire["volume"], Path(wire["target"]), wire["context"])


def _listen(lines: queue.Queue[str]) -> None:
    for line in sys.stdin:
        lines.put(line)


def main(socket: Path) -> None:
    """Make the CSI calls that each JSON line on stdin asks for, and print timings, until `{}`."""
    channel, lines = CsiChannel(socket), queue.Queue[str]()
    threading.Thread(target=_listen, args=(lines,), daemon=True).start()
    while request := json.loads(lines.get()):
        if request["do"] == "stop":
            continue
        response = (
            cycle(channel, request, lines)
            if request["do"] == "cycle"
            else call_all(channel, request)
        )
        sys.stdout.write(json.dumps(response) + "\n")
        sys.stdout.flush()
    channel.close()


if __name__ == "__main__":
    main(Path(sys.argv[1]))
