"""The Pod's PID limit is reached, at each point where the plugin starts a thread.

`ThreadLimit` makes `Thread.start` fail. The plugin reports what it cannot do, never waits for
a thread that did not start, and recovers when threads are available again.
"""

import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Thread

import pytest

from emulator.clock import ManualClock
from gpustack_delivery.errors import AttemptError, ConfigurationError, FailureReason, HostError
from gpustack_delivery.node.csi.socket_server import WORKERS, SocketServer
from gpustack_delivery.sources.timeouts import SourceTimeouts
from spec_tests.waiting import eventually
from tests.unit.download.harness import SEGMENT, EngineHarness, entry, files_of, pattern
from tests.unit.node.harness import NodeHarness
from tests.unit.origin import Origin

LARGE = pattern(SEGMENT * 9)
SMALL = pattern(100, 1)
MESSAGE = "the plugin can start no more threads"


class ThreadLimit:
    """Lets a number of threads with a given name start, and fails the rest."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self._lock = threading.Lock()
        self._part = ""
        self._left: float = float("inf")
        self.refused = 0
        real_start = Thread.start

        def start(thread: Thread) -> None:
            with self._lock:
                if self._part in thread.name:
                    self._left -= 1
                    if self._left < 0:
                        self.refused += 1
                        raise RuntimeError("can't start new thread")
            real_start(thread)

        monkeypatch.setattr(Thread, "start", start)

    def allow(self, left: float, part: str = "") -> None:
        """Let only `left` more threads with `part` in their name start."""
        with self._lock:
            self._left = left
            self._part = part

    def lift(self) -> None:
        """Remove the limit."""
        self.allow(float("inf"))


@pytest.fixture
def limit(monkeypatch: pytest.MonkeyPatch) -> ThreadLimit:
    """Return a thread limit that is not set yet."""
    return ThreadLimit(monkeypatch)


@pytest.mark.parametrize("left", range(6))
@pytest.mark.parametrize("files", [{"large": LARGE, "other": LARGE, "small": SMALL}, {"s": SMALL}])
def test_a_download_uses_fewer_threads_or_fails_with_the_reason(
    tmp_path: Path, limit: ThreadLimit, files: dict[str, bytes], left: int
) -> None:
    with Origin(files_of(files)) as origin:
        engine = EngineHarness(tmp_path, origin.url)
        targets = [entry(name, content) for name, content in files.items()]
        limit.allow(left, "streams/")
        running = engine.start(*targets)
        eventually(lambda: running.done, "an end")
        fault = running.outcome()
        if isinstance(fault, AttemptError):
            assert fault.reason == FailureReason.SOURCE_UNAVAILABLE
            assert str(fault) == MESSAGE
            assert limit.refused
        else:
            assert fault is None
            assert left
        limit.lift()
        engine.fetch(*targets)
        assert {name: engine.content(name) for name in files} == files
        engine.close()


def test_a_mount_reports_that_no_download_can_start(node: NodeHarness, limit: ThreadLimit) -> None:
    digest = node.add_artifact()
    node.start()
    limit.allow(0, "download:")
    code, message = node.publish(digest)
    assert code == "UNAVAILABLE"
    assert MESSAGE in message
    limit.lift()
    node.mount(digest)
    node.stop()


def test_a_listing_does_not_start_without_its_timeout_thread(limit: ThreadLimit) -> None:
    """Without its timer thread, `source_call` raises before any request. Later calls work."""
    timeouts = SourceTimeouts(ManualClock())
    limit.allow(0)
    with pytest.raises(HostError, match=MESSAGE), timeouts.source_call():
        pytest.fail("it began")
    limit.lift()
    with timeouts.source_call() as open_request:
        timeouts.end()
        eventually(lambda: open_request.aborted, "the end of all calls")


def test_calls_need_no_new_threads(node: NodeHarness, limit: ThreadLimit) -> None:
    """Many concurrent mount calls succeed while the CSI server can start no thread.

    Failing to start a thread for a call would kill the gRPC server.
    """
    digest = node.start_with_mount()
    limit.allow(0, node.socket.name)
    pods = [f"u{number}" for number in range(2, WORKERS + 8)]
    with ThreadPoolExecutor(len(pods)) as pool:
        answers = set(pool.map(lambda pod: node.publish(digest, pod), pods))
    assert answers == {("OK", "")}
    assert not limit.refused


@pytest.mark.parametrize("left", [0, 1, WORKERS - 1])
def test_a_start_without_enough_threads_fails(
    tmp_path: Path, limit: ThreadLimit, left: int
) -> None:
    """The error names podPidsLimit, and no thread is left running."""
    server = SocketServer(tmp_path / "s.sock", {})
    limit.allow(left, "s.sock")
    with pytest.raises(ConfigurationError, match="podPidsLimit"):
        server.start()
    eventually(lambda: not any("s.sock" in thread.name for thread in threading.enumerate()))


def test_a_call_returns_the_progress_at_once_if_it_gets_no_extra_thread(
    node: NodeHarness, limit: ThreadLimit
) -> None:
    digest = node.start_blocked_download()
    limit.allow(0, node.socket.name)
    node.call_seconds = 120
    assert node.publish(digest)[0] == "ABORTED"
