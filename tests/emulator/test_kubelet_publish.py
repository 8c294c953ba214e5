"""Publishing and unpublishing an ephemeral volume, compared with a real kubelet."""

import errno
import json
import stat

import pytest

from emulator.contracts import Json
from emulator.kubelet.publishing import VolumePath, attachment_id
from tests.emulator.csi_plugin import Script
from tests.emulator.kubelet_env import (
    KubeletEnv,
    calls_made,
    calls_recorded,
    kubelet_env,
    recorded,
    without_ids,
)

FILE = "31-csi-publish-unpublish"


FULL = {
    "readOnly": True,
    "volumeAttributes": {"share": "alpha", "size": "1Gi"},
    "nodePublishSecretRef": {"name": "pubsec"},
}


def test_publish_passes_attributes_secrets_and_read_only(env: KubeletEnv) -> None:
    """kubelet calls NodeGetCapabilities twice and NodePublishVolume once, as a real one does."""
    env.add_pod("pv1", csi=FULL)
    name = "pod with readOnly, volumeAttributes and nodePublishSecretRef: calls"
    assert calls_made(env.plugin.calls) == calls_recorded(recorded(FILE, name))


def test_deleting_a_pod_unpublishes_its_volume_and_removes_its_folder(env: KubeletEnv) -> None:
    pod = env.add_pod("pv1", csi=FULL)
    env.plugin.forget()
    env.delete_pod("pv1")
    assert calls_made(env.plugin.calls) == calls_recorded(recorded(FILE, "pod deleted: calls"))
    assert not env.has_pod("pv1")
    assert not (env.node.kubelet_dir / "pods" / pod["metadata"]["uid"]).exists()


def test_a_volume_without_options_is_published_and_unpublished_as_recorded(env: KubeletEnv) -> None:
    env.add_pod("pv2")
    recording = recorded(FILE, "minimal volume (no attributes, no secret, readOnly unset): calls")
    assert (
        calls_made(env.plugin.calls) == calls_recorded(recording)[:3]
    )  # a fourth asks for statistics
    env.plugin.forget()
    env.delete_pod("pv2")
    assert calls_made(env.plugin.calls) == calls_recorded(
        recorded(FILE, "minimal volume: unpublish")
    )


def test_fs_group_without_driver_support_is_refused() -> None:
    """The mount fails with an event, because changing the files' group is not emulated."""
    with kubelet_env() as env:
        env.add_driver(fsGroupPolicy="File")
        csi = {"fsType": "ext4", "volumeAttributes": {"a": "b"}}
        env.add_pod("pv4", csi=csi, securityContext={"fsGroup": 1234})
        assert env.plugin.named("NodePublishVolume") == []
        (event,) = env.events("pv4")
        assert "the emulator does not change the owner of a volume" in event["message"]


def test_without_pod_info_the_context_has_only_volume_attributes() -> None:
    with kubelet_env() as env:
        env.add_driver(podInfoOnMount=False)
        env.plugin.forget()
        env.add_pod("pv3", csi={"volumeAttributes": {"a": "b"}})
        assert calls_made(env.plugin.calls) == calls_recorded(
            recorded(FILE, "podInfoOnMount=false: calls")
        )


def test_a_pod_cannot_override_kubelets_keys(env: KubeletEnv) -> None:
    """kubelet overwrites volume attributes that use its own keys."""
    pretended = {
        "csi.storage.k8s.io/pod.namespace": "other",
        "csi.storage.k8s.io/ephemeral": "false",
    }
    env.add_pod("pv", csi={"volumeAttributes": pretended})
    context = env.plugin.named("NodePublishVolume")[0].request["volume_context"]
    assert context["csi.storage.k8s.io/pod.namespace"] == "n1"
    assert context["csi.storage.k8s.io/ephemeral"] == "true"


def test_fs_group_is_passed_to_a_driver_that_supports_it() -> None:
    names = ("VOLUME_MOUNT_GROUP", "GET_VOLUME_STATS", "STAGE_UNSTAGE_VOLUME")
    with kubelet_env(Script(capabilities=names)) as env:
        env.add_driver(fsGroupPolicy="File")
        env.plugin.forget()
        env.add_pod("pv5", csi={"volumeAttributes": {"a": "b"}}, securityContext={"fsGroup": 1234})
        recording = recorded(
            FILE,
            "driver with VOLUME_MOUNT_GROUP, GET_VOLUME_STATS and STAGE_UNSTAGE_VOLUME, "
            "fsGroup 1234: "
            "calls in 75 s (no NodeStageVolume for an ephemeral volume)",
        )
        assert (
            calls_made(env.plugin.calls) == calls_recorded(recording)[:3]
        )  # the others ask for statistics


def test_a_volumes_folder_and_vol_data_match_the_recording(env: KubeletEnv) -> None:
    """The volume's folder has mode 0750, and its vol_data.json has the recorded size."""
    pod = env.add_pod("pv1", csi=FULL)
    place = VolumePath(env.node.kubelet_dir, pod["metadata"]["uid"], "vol")
    recording = recorded(FILE, "files kubelet keeps for the volume")
    assert stat.S_IMODE(place.folder.stat().st_mode) == 0o750
    assert stat.S_IMODE(place.folder.parent.stat().st_mode) == 0o750
    assert sorted(path.name for path in place.folder.iterdir()) == ["mount", "vol_data.json"]
    text = place.data.read_text("utf-8")
    assert without_ids(json.loads(text)) == without_ids(recording["vol_data_json"])
    assert len(text) == 280


def test_ids_are_those_of_a_real_kubelet() -> None:
    """`attachment_id` computes the id that a real kubelet wrote to a volume's vol_data.json."""
    data = recorded(FILE, "files kubelet keeps for the volume")["vol_data_json"]
    found = attachment_id(data["volumeHandle"], data["driverName"], data["nodeName"])
    assert found == data["attachmentID"]


def test_a_pod_reads_the_drivers_files_through_its_mount_and_cannot_write(env: KubeletEnv) -> None:
    pod = env.add_pod("pv1", csi=FULL)
    mount = env.node.pod_mount(pod)
    assert mount.files() == ["hello"]
    assert mount.read("hello") == b"hi"
    assert env.node.read_file(env.node.target(pod), "hello") == b"hi"
    with pytest.raises(OSError, match="Read-only") as caught:
        mount.write("hello", b"no")
    assert caught.value.errno == errno.EROFS
    with pytest.raises(OSError, match="leads out"):
        mount.read("../../etc/passwd")
    with pytest.raises(LookupError, match="name one CSI volume"):
        env.node.target(pod, "other")
    env.delete_pod("pv1")
    with pytest.raises(LookupError, match="nothing is mounted"):
        env.node.pod_mount(pod)


def plain(status: Json) -> Json:
    """Return a Pod's status without the fields that vary, such as addresses, times and ids."""
    kept = {
        k: v
        for k, v in status.items()
        if k not in {"hostIP", "hostIPs", "podIP", "podIPs", "resources", "startTime"}
    }
    kept["conditions"] = [
        {k: v for k, v in condition.items() if k not in {"lastTransitionTime", "lastProbeTime"}}
        for condition in status.get("conditions", [])
    ]
    kept["containerStatuses"] = [
        {
            **{
                k: v
                for k, v in container.items()
                if k not in {"imageID", "containerID", "resources", "state"}
            },
            "state": {
                state: {k: v for k, v in summary.items() if k in {"reason", "exitCode"}}
                for state, summary in container["state"].items()
            },
        }
        for container in status.get("containerStatuses", [])
    ]
    return kept


def test_a_pod_goes_through_the_recorded_statuses_in_order(env: KubeletEnv) -> None:
    watch = env.cluster.client.watch("v1", "Pod", namespace="n1")
    env.add_pod("pv1", csi=FULL)
    env.delete_pod("pv1")
    watch.close()

    def state(kind: str, pod: Json) -> tuple[object, ...]:
        metadata = pod["metadata"]
        grace = metadata.get("deletionGracePeriodSeconds")
        return kind, metadata.get("generation"), grace, plain(pod["status"])

    events = recorded(FILE, "pod watch events over its life (managedFields left out)")["events"]
    assert [state(*event) for event in watch] == [state(e["type"], e["object"]) for e in events]


def test_the_events_about_a_pod_match_the_recording(env: KubeletEnv) -> None:
    """The events of a Pod's life have the recorded reasons, messages, counts and sources."""
    env.add_pod("pv1", csi=FULL)
    env.delete_pod("pv1")
    recording = recorded(FILE, "events written about the pod")["events"]

    def summary(event: Json) -> Json:
        parts = (
            "reason",
            "message",
            "source",
            "count",
            "type",
            "eventTime",
            "reportingComponent",
            "reportingInstance",
        )
        about = ("kind", "namespace", "name", "apiVersion", "fieldPath")
        found = {part: event[part] for part in parts}
        return found | {part: event["involvedObject"][part] for part in about}

    assert [summary(event) for event in env.events("pv1")] == [
        summary(event) for event in recording
    ]
    versions = {event["involvedObject"]["resourceVersion"] for event in env.events("pv1")}
    assert len(versions) == 1
