"""`pull --direct-writes` leaves nothing of a model in the page cache, however its files come."""

import ctypes
import mmap
import os
from pathlib import Path

import pytest

from emulator.hubs import Status
from gpustack_delivery.__main__ import main
from gpustack_delivery.host.platforms import drop_from_page_cache
from tests.unit.cli.test_pull import hub, imitate  # noqa: F401 - a fixture
from tests.unit.store.ingesting import noise

pytestmark = pytest.mark.needs("direct-writes")
FILES = {"large.bin": noise((5 << 20) + 7), "deep/z.bin": noise(300_001), "config.json": b"{}"}


def cached_pages(path):
    with path.open("r+b") as file, mmap.mmap(file.fileno(), 0) as mapped:
        pages = ctypes.create_string_buffer(-(-len(mapped) // mmap.PAGESIZE))
        start = ctypes.c_void_p(ctypes.addressof(ctypes.c_char.from_buffer(mapped)))
        assert ctypes.CDLL(None).mincore(start, ctypes.c_size_t(len(mapped)), pages) == 0
        return sum(page & 1 for page in pages.raw)


def cached(folder):
    return {name for name in FILES if cached_pages(Path(folder, name))}


def pull(folder, *flags):
    return main(["pull", "acme/large", folder, "-q", "--direct-writes", *flags])


@pytest.fixture(autouse=True)
def _repository(hub):  # noqa: F811
    hub.add_repository("acme/large", FILES)
    with Path("probe").open("wb", buffering=0) as file:
        file.write(b"x")
        os.fsync(file.fileno())
    drop_from_page_cache(Path("probe"))
    if cached_pages(Path("probe")):
        pytest.skip("the filesystem of temporary files is in memory")


def test_by_default_an_engine_finds_the_model_in_memory_with_its_real_time():
    assert main(["pull", "acme/large", "out"]) == 0
    assert cached("out") == FILES.keys()
    assert Path("out/large.bin").stat().st_mtime >= int(Path("probe").stat().st_mtime)


@pytest.mark.parametrize("filesystem", ["one disk", "two disks"])
def test_a_resumed_download_and_a_check_of_the_folder(hub, monkeypatch, filesystem):  # noqa: F811
    imitate(filesystem, monkeypatch)
    rule = hub.faults.add(Status(403), at="resolve", path="*z.bin")
    assert pull("out", "--concurrency=1") == 1
    hub.faults.remove(rule)
    for _ in range(2):
        assert pull("out") == 0
        assert cached("out") == set()


def test_local_files_in_the_sources_place(hub, capsys):  # noqa: F811
    assert pull("first") == 0
    digest = capsys.readouterr().out.strip()
    assert pull("second", "--reuse=first") == 0
    assert cached("first") == cached("second") == set()
    hub.faults.add(Status(404))
    for record in Path("first").glob(".pull-*.json"):
        record.unlink()
    assert pull("first", f"--expected-digest={digest}") == 0
    assert cached("first") == set()
