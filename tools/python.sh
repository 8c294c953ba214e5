#!/bin/sh
# Runs $PYTHON, or else the Python 3.15 on PATH, with these arguments.
# If this machine cannot run the demo and the tests, it says why in one line instead.
python=${PYTHON:-$(command -v python3.15 || echo python3)}
if ! command -v "$python" >/dev/null; then
    echo "gpustack-delivery needs Python 3.15, but there is no $python. Install it, or set PYTHON to its path." >&2
    exit 1
fi
"$python" - "$@" <<'END' && exec "$python" "$@"
import glob, os, sys

version = "%d.%d" % sys.version_info[:2]
if sys.platform != "linux":
    sys.exit("The demo and the tests need Linux. For `doctor` or `pull`: pip install .")
if sys.version_info < (3, 15):
    sys.exit("gpustack-delivery needs Python 3.15, but this is %s. Install it, or set PYTHON to its path." % version)
if sys.argv[1:3] == ["-m", "venv"]:
    try:
        import ensurepip
    except ImportError:
        sys.exit("This Python lacks ensurepip. On Debian or Ubuntu: sudo apt install python%s-venv" % version)
    # venv would keep the interpreter that the folder already has.
    folder = sys.argv[-1]
    if any(os.path.basename(lib) != "python" + version for lib in glob.glob(glob.escape(folder) + "/lib/python*")):
        sys.exit("%s was made with another Python than %s: delete it." % (folder, version))
END
