"""Starts Python programs whose modules are imported already: `fork_server.py MODULE…`.

Its first line of output says why a module cannot be imported, or is null.
Each input line is JSON: `{"argv", "environment", "folder", "log"}` starts a program, which is
answered with its process id; a number asks whether that process has ended, and is answered with its
status or null. The server ends with its input, and its programs end with it.

A program's optional `"files"` are a folder and the descriptor under which it finds that open.
Its optional `"network"` is the file of a network namespace that it enters.

Run by `preloaded`, once for each process of the suite.
"""

import ctypes
import gc
import importlib
import json
import os
import runpy
import signal
import sys
import traceback
from pathlib import Path
from typing import Any, Final

UMASK: Final = 0o022
"""That of a container. A stricter one of the suite's user would make a plugin's files private."""
_PR_SET_PDEATHSIG: Final = 1
_LIBC: Final = ctypes.CDLL(None)


def main(modules: list[str]) -> None:
    """Import the modules, and then answer the requests on standard input until it closes."""
    try:
        for name in modules:
            importlib.import_module(name)
    except Exception as error:  # noqa: BLE001 - an import may raise anything
        _answer(f"{type(error).__name__}: {error}")
        return
    _answer(None)
    gc.freeze()  # avoids copy-on-write faults from each child's garbage collector
    for line in sys.stdin:
        request = json.loads(line)
        answer: int | None = None
        if isinstance(request, dict):
            answer = os.fork() or _run_child(request)
        else:
            ended, status = os.waitpid(request, os.WNOHANG)
            if ended:
                answer = os.waitstatus_to_exitcode(status)
        _answer(answer)


def _answer(value: object) -> None:
    sys.stdout.write(json.dumps(value) + "\n")
    sys.stdout.flush()


def _run_child(program: dict[str, Any]) -> int:
    """Run a program in a new session and exit with its status."""
    status = 1
    try:
        _LIBC.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
        os.setsid()
        os.umask(UMASK)
        log = os.open(program["log"], os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
        os.dup2(log, 1)
        os.dup2(log, 2)
        if "files" in program:
            folder, descriptor = program["files"]
            os.dup2(os.open(folder, os.O_RDONLY), descriptor)
        if "network" in program:
            os.setns(os.open(program["network"], os.O_RDONLY), os.CLONE_NEWNET)
        os.closerange(3, 64)
        os.chdir(program["folder"])
        os.environ.clear()
        os.environ.update(program["environment"])
        sys.argv = program["argv"]
        sys.stdin = open(0, encoding="utf-8", closefd=False)  # noqa: SIM115 - a descriptor
        if sys.argv[0] == "-m":
            del sys.argv[0]
            sys.path.insert(0, program["folder"])
            runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
        else:
            sys.path.insert(0, str(Path(sys.argv[0]).absolute().parent))
            runpy.run_path(sys.argv[0], run_name="__main__")
        status = 0
    except SystemExit as ended:
        if isinstance(ended.code, str):
            sys.stderr.write(ended.code + "\n")
        if isinstance(ended.code, int):
            status = ended.code
        elif ended.code is None:
            status = 0
    except BaseException:  # noqa: BLE001 - whatever ends a program goes to its log
        traceback.print_exc()
    finally:
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(status)


if __name__ == "__main__":
    main(sys.argv[1:])
