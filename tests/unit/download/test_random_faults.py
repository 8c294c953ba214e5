"""A download ends with the right bytes despite random HTTP errors and cancellations."""

import random
import tempfile
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gpustack_delivery.errors import AttemptError, FailureReason
from tests.unit.download.harness import SEGMENT, EngineHarness, entry, pattern
from tests.unit.origin import HANG_UP, Origin, ReceivedRequest, ResponseWriter


@settings(max_examples=10, derandomize=True, deadline=None)
@given(seed=st.integers(min_value=0, max_value=2**32))
def test_any_sequence_of_faults_ends_with_the_right_bytes(seed: int) -> None:
    rng = random.Random(seed)  # noqa: S311 - repeats a failure by its seed
    files = {f"f{i}": pattern(rng.choice([0, 9, SEGMENT, SEGMENT * 7 + 1]), i) for i in range(4)}

    def handler(seen: ReceivedRequest, wire: ResponseWriter) -> object:
        content = files[seen.target[1:]]
        if "range" not in seen.headers:  # the retry after a 416
            wire.respond(200, content)
            return None
        first, last = seen.byte_range
        part = content[first : last + 1]
        span = f"bytes {first}-{last}/{len(content)}"
        match rng.randrange(8):
            case 0:
                wire.respond(rng.choice([429, 500, 503, 416]), Retry_After="1")
            case 1:
                wire.respond(206, part[: len(part) // 2], Content_Range=span)
            case 2:
                length = str(len(part))
                wire.respond(206, part[: len(part) // 3], Content_Range=span, Content_Length=length)
                return HANG_UP
            case 3:
                wire.respond(200, content)
            case 4:
                return HANG_UP
            case 5:
                wire.respond(206, part, Content_Range=span.replace("bytes ", "bytes 1", 1))
            case _:
                wire.respond_range(seen, content)
        return None

    with tempfile.TemporaryDirectory() as root, Origin(handler) as origin:
        engine = EngineHarness(Path(root), origin.url)
        targets = [entry(path, content) for path, content in files.items()]
        total = sum(len(content) for content in files.values())
        for _ in range(60):
            held = engine.resumable(*targets)
            engine.counted.clear()
            running = engine.start(*targets)
            if rng.random() < 0.3:
                running.cancellation.cancel()
            fault = running.outcome()
            if fault is None:
                assert held + engine.received_bytes == total
                break
            assert isinstance(fault, AttemptError)
            assert fault.reason in {FailureReason.SOURCE_UNAVAILABLE, FailureReason.CANCELED}
            assert held + engine.received_bytes <= total
        else:
            pytest.fail("the files never arrived")
        assert {path: engine.content(path) for path in files} == files
        engine.close()
