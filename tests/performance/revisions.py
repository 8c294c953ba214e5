"""The cost of a second revision that differs from a cached one in one small file."""

import os
from functools import partial

from tests.performance.bench import Bench
from tests.performance.fleet import deliver, measure
from tests.performance.rows import REVISION, REVISION_SENT, MeasuredRow
from tests.performance.scenarios import SHARDS, random_file
from tests.performance.testbed import start_testbed

_CHANGED = "chat_template.json"
_CHANGED_BYTES = 8 << 10


def second(bench: Bench) -> list[MeasuredRow]:
    """Compare time and hub traffic of a model's second revision with those of its first."""
    seconds, sent = [], []
    with bench.scratch() as folder, start_testbed(bench.build) as testbed:
        weights = SHARDS.build(folder / "first", bench.scale)
        (folder / "second").mkdir()
        for name in weights:
            os.link(folder / "first" / name, folder / "second" / name)
        models = []
        for name in ("first", "second"):
            changed = (_CHANGED_BYTES, random_file(folder / name / _CHANGED, _CHANGED_BYTES))
            models.append(testbed.model(name, folder / name, {**weights, _CHANGED: changed}))
        for _ in bench.each("revision"):
            testbed.plugin.start()
            first, again = (
                measure(testbed, partial(deliver, [testbed.plugin], model)) for model in models
            )
            testbed.plugin.stop()
            testbed.plugin.clear()
            seconds.append((again[0], first[0]))
            sent.append((again[1], first[1]))
    return [
        REVISION.compare(*zip(*seconds, strict=True)),
        REVISION_SENT.compare(*zip(*sent, strict=True)),
    ]
