"""Runs a command again and again, and kills it at seeded random points, until a run ends by itself.

As a program it takes a seed, the most steps before the first kill, and the command's arguments. A
step is a call that opens, makes, renames or deletes a file below the working directory. Each run is
a fork, so that the product is imported only once. The last line of standard error counts the kills.
"""

import itertools
import os
import random
import signal
import subprocess
import sys
from importlib import import_module
from pathlib import Path

from gpustack_delivery.__main__ import main

STEPS = {"open", "os.mkdir", "os.rename", "os.link", "os.remove", "os.rmdir"}


def finish_despite_kills(seed, steps, *words):
    """Return the standard output of the run that ended, which must succeed and not be the first."""
    command = [sys.executable, __file__, str(seed), str(steps), *map(str, words)]
    environment = os.environ | {"PYTHONPATH": str(Path(__file__).parents[3]), "PYTHONSAFEPATH": "1"}
    ended = subprocess.run(command, capture_output=True, text=True, check=False, env=environment)  # noqa: S603
    assert ended.returncode == 0, ended.stderr
    assert int(ended.stderr.split()[-1]) > 0
    return ended.stdout


def run_until(step, words):
    steps = itertools.count(1)
    here = str(Path.cwd())

    def count(event, arguments):
        if event in STEPS:
            path = str(arguments[0])
            if (path.startswith(here) or not path.startswith("/")) and next(steps) == step:
                os.kill(os.getpid(), signal.SIGKILL)

    sys.addaudithook(count)
    code = main(words)
    sys.stdout.flush()
    os._exit(code)


def run_all(seed, steps, words):
    chance = random.Random(seed)  # noqa: S311 - a test's seed
    import_module(f"gpustack_delivery.cli.{words[0]}")
    for kills in itertools.count():
        step = chance.randint(1, steps) + kills * steps // 4
        child = os.fork()
        if not child:
            run_until(step, words)
        code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        if code != -signal.SIGKILL:
            sys.stderr.write(f"\n{kills}\n")
            sys.exit(code)


if __name__ == "__main__":
    run_all(int(sys.argv[1]), int(sys.argv[2]), sys.argv[3:])
