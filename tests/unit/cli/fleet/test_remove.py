"""`gpustack-delivery remove`, with real plugins on the emulator."""

import io
import signal
import subprocess
import sys
from dataclasses import replace
from random import Random

import pytest

from gpustack_delivery.api_types.conditions import FALSE, Condition
from gpustack_delivery.api_types.grant import GrantSpec
from gpustack_delivery.api_types.node_store import (
    NOTHING_MOUNTS,
    READY,
    NodeStoreStatus,
    OutageRecord,
    ReportedModels,
)
from gpustack_delivery.cli.doctor.objects import ClusterObjects
from gpustack_delivery.cli.fleet import remove
from gpustack_delivery.errors import ForbiddenError
from tests.unit.cli.fleet.harness import NODES, model
from tests.unit.cli.team import add_prefetch
from tests.unit.installed.installation import API

pytestmark = pytest.mark.slow


def cached(fleet, folder, name, seed, nodes=NODES):
    """Put a model that the hub has on some nodes, as team-a/NAME, and return its digest."""
    fleet.env.hub.add_repository(f"acme/{name}", model(folder, seed, 4096))
    fleet.env.artifact(name, "team-a", f"acme/{name}")
    digest = fleet.env.resolved(name, "team-a")
    for node in nodes:
        fleet.env.mounted(f"{name}-{node}", name, "team-a", node)
        fleet.until_reported(digest, node, referenced=True)
    return digest


def release(fleet, name, digest, *nodes):
    for node in nodes:
        fleet.env.cluster.client.delete("v1", "Pod", f"{name}-{node}", namespace="team-a")
        fleet.until_reported(digest, node)


def results(done):
    return {item["node"]: item["result"] for item in done.items}


def test_a_mounted_copy_is_named_and_kept_and_the_other_is_removed(fleet, tmp_path):
    digest = cached(fleet, tmp_path, "v1", 1)
    release(fleet, "v1", digest, "node-b")
    plan = fleet.run("remove", "v1", "-n=team-a", "--dry-run").out
    assert "keep     mounted by team-a/v1-node-a" in plan
    assert (fleet.calls(), fleet.holders(digest)) == ([], list(NODES))
    assert plan in fleet.run("remove", "mart/v1", "-n=team-a", "--dry-run", "-o=json").err
    done = fleet.run("remove", "team-a/v1", status=1)
    assert "node-b: removed" in done.err
    assert done.out == f"{plan}Removed from 1 node, 8.0 KiB freed.\n"
    assert (fleet.calls(), fleet.holders(digest)) == (["node-b"], ["node-a"])


def test_a_pinned_copy_is_kept_even_if_the_plan_missed_the_pin(fleet, tmp_path, monkeypatch):
    digest = cached(fleet, tmp_path, "v2", 2, ["node-a"])
    release(fleet, "v2", digest, "node-a")
    add_prefetch(fleet.env, "pin", "v2", "node-a")

    def is_pinned():
        store = fleet.env.cluster.client.get(API, "NodeModelStore", "node-a")
        seen = store["status"]["observedGeneration"] == store["metadata"]["generation"]
        return seen and digest in str(store["spec"])

    fleet.env.until(is_pinned, "the plugin has seen the pin")
    assert "pinned by team-a/pin" in fleet.run("remove", digest[:19], status=1).out
    monkeypatch.setattr(
        remove, "_plan", lambda *_: [remove._Copy("node-a", remove._Result.PLANNED)]
    )
    assert "node-a: kept, it is pinned" in fleet.run("remove", digest, status=1).err
    assert fleet.holders(digest) == ["node-a"]


class Terminal(io.StringIO):
    def isatty(self):
        return True


def test_a_model_without_a_source_is_removed_only_after_a_yes(fleet, tmp_path, monkeypatch):
    model(tmp_path, 3, 4096)
    digest = fleet.run("upload", tmp_path, "-n=team-a", "-o=json").items[0]["digest"]
    for stdin, status in ((io.StringIO("y\n"), 2), (Terminal("\n"), 1), (Terminal("y\n"), 0)):
        assert fleet.holders(digest)
        monkeypatch.setattr(sys, "stdin", stdin)
        assert "only copies" in fleet.run("remove", digest, status=status).err
    assert not fleet.holders(digest)


def misreport(monkeypatch, change):
    """Have the command see a changed NodeModelStore of node-a."""
    read = ClusterObjects.stores.func

    def stores(objects):
        found = read(objects)
        return found | {"node-a": change(found["node-a"])}

    monkeypatch.setattr(ClusterObjects, "stores", property(stores))


def test_an_import_has_a_source_only_if_that_was_checked_later(fleet, tmp_path, monkeypatch):
    digest = cached(fleet, tmp_path, "v9", 9, ["node-a"])
    release(fleet, "v9", digest, "node-a")
    fleet.env.cluster.client.create(GrantSpec("team-a", digest).to_object())
    imported_at = fleet.env.clock.now() + 1

    def imported(store):
        entries = (
            replace(one, imported_time=imported_at) for one in store.status.models.possibly_stale
        )
        return replace(store, status=replace(store.status, models=ReportedModels(tuple(entries))))

    misreport(monkeypatch, imported)
    said = fleet.run("remove", digest, status=2).err
    assert "only copies" in said
    assert "granted to team-a" in said
    imported_at -= 86400
    assert "only copies" not in fleet.run("remove", digest).err


def test_a_copy_that_the_worker_keeps_is_not_removed_unasked(fleet, tmp_path, monkeypatch):
    digest = cached(fleet, tmp_path, "v10", 10, ["node-a"])
    release(fleet, "v10", digest, "node-a")
    misreport(monkeypatch, lambda store: replace(store, spec=replace(store.spec, kept=(digest,))))
    assert "only copies" in fleet.run("remove", digest, status=2).err


_NO_DISK = NodeStoreStatus(conditions=(Condition(READY, FALSE, "", NOTHING_MOUNTS),))


@pytest.mark.parametrize(
    ("change", "result"),
    [
        ({"status": _NO_DISK}, "Failed"),
        ({"status": NodeStoreStatus()}, "Absent"),
        ({"outage": OutageRecord(1, "the node is not ready")}, "Absent"),
    ],
)
def test_a_node_that_cannot_report_is_asked_or_named(fleet, monkeypatch, change, result):
    misreport(monkeypatch, lambda store: replace(store, **change))
    done = fleet.run("remove", f"sha256:{'b' * 12}", "-y", "-o=json", status=result == "Failed")
    assert results(done)["node-a"] == result


def test_pods_are_listed_only_to_name_who_mounts_a_copy(fleet, tmp_path, monkeypatch):
    digest = cached(fleet, tmp_path, "v11", 11, ["node-a"])
    asked = []

    def forbidden(_kube, _kind, namespace=""):
        asked.append(namespace)
        raise ForbiddenError("pods is forbidden")

    monkeypatch.setattr(remove, "list_all", forbidden)
    assert "mounted by a Pod" in fleet.run("remove", digest, status=1).out
    release(fleet, "v11", digest, "node-a")
    fleet.run("remove", digest)
    assert asked == ["team-a"]


def test_an_unfinished_upload_is_removed(fleet, tmp_path):
    model(tmp_path, 4)
    fleet.stage("node-b", "exec < <(stdbuf -o0 head -c 2000000)")
    fleet.run("upload", tmp_path, "-n=team-a", "--node=node-b", status=1)
    fleet.reset()
    digest = fleet.run("manifest", "-q", tmp_path).out.strip()
    assert results(fleet.run("remove", digest, "-y", "-o=json")) == {"node-b": "Removed"}
    assert not list((fleet.folder / "node-b/imported").glob(f"{digest[7:]}*"))


def test_the_brief_commands_work_as_processes_which_import_lazily(fleet, tmp_path):
    def run(*words):
        command = [sys.executable, "-X", "importtime", "-m", "gpustack_delivery", *words]
        done = subprocess.run(command, capture_output=True, text=True, check=True)  # noqa: S603
        assert "oauthlib" not in done.stderr  # `kubernetes` needs it only for OIDC
        return done.stdout

    digest = cached(fleet, tmp_path, "brief", 11, ["node-a"])
    assert "brief" in run("models", "-n=team-a")
    assert "brief" in run("wait", "pod/brief-node-a", "-n=team-a", "--timeout=1m")
    assert digest in run("volume", "brief", "-n=team-a")
    assert "ModelPrefetch" in run("warm", "brief", "--all", "--dry-run", "-o=yaml", "-n=team-a")
    release(fleet, "brief", digest, "node-a")
    run("remove", digest)
    assert fleet.holders(digest) == []


def test_nodes_that_fail_or_hang_are_named(fleet, tmp_path):
    digest = cached(fleet, tmp_path, "v5", 5)
    release(fleet, "v5", digest, *NODES)
    fleet.stage("node-a", "echo 'error dialing backend' >&2; exit 1")
    assert "node-a: failed, error dialing backend" in fleet.run("remove", digest, status=1).err
    assert fleet.holders(digest) == ["node-a"]
    fleet.stage("node-a", "exec sleep 600")
    done = fleet.run("remove", digest, "--timeout=100ms", status=1)
    assert "node-a: failed, no answer within 0.1 seconds" in done.err


def test_a_node_whose_list_is_full_is_asked_too(fleet, monkeypatch):
    unlisted = f"sha256:{'a' * 12}"
    assert (fleet.run("remove", unlisted, "-o=json").items, fleet.calls()) == ([], [])
    monkeypatch.setattr(remove, "MAX_MODELS", 0)
    done = fleet.run("remove", unlisted, "-y", "-o=json")
    assert results(done) == dict.fromkeys(NODES, "Absent")


@pytest.mark.parametrize("seed", [6, 7, 8])
def test_a_killed_removal_is_finished(fleet, tmp_path, seed):
    """A random node kills the command and its children, before or after its own removal."""
    digest = cached(fleet, tmp_path, f"v{seed}", seed)
    release(fleet, f"v{seed}", digest, *NODES)
    first = f'"{sys.executable}" -m gpustack_delivery "$@"' if seed % 2 else ":"
    fleet.stage(Random(seed).choice(NODES), f"{first}; kill -KILL 0")  # noqa: S311 - test data
    command = [sys.executable, "-m", "gpustack_delivery", "remove", digest[:19]]
    assert subprocess.run(command, process_group=0, check=False).returncode == -signal.SIGKILL  # noqa: S603 - our own program
    fleet.reset()
    fleet.run("remove", digest[:19])
    assert fleet.holders(digest) == []


def test_an_unknown_artifact_or_a_malformed_digest_is_refused(fleet):
    assert "no ModelArtifact v1 in the namespace b" in fleet.run("remove", "b/v1", status=2).err
    assert "12 to 64" in fleet.run("remove", "sha256:4f", status=2).err
