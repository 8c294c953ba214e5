"""Invalid values in every field of every CSI call: a clear error, and nothing is lost.

`PUBLISH` and `UNPUBLISH` have a row for each field of the message; a field without one fails.
"""

from collections.abc import Mapping
from typing import Any, Final

import grpc
import pytest

from emulator.k8s_wire import plugins_pb2
from emulator.plugin_calls import REGISTRATION, method
from gpustack_delivery.csi_wire import csi_pb2
from gpustack_delivery.node.csi.registrar import Registrar
from tests.unit.node.harness import NodeHarness

CANARY: Final = "canary-4711"
HUGE: Final = "x" * 1_000_000
ODD: Final = "模\n\x1b[31m\N{RIGHT-TO-LEFT OVERRIDE}\x7f"
TEXTS: Final = (
    "",
    " ",
    "..",
    "a\nb",
    "\0",
    ODD,
    "x" * 10_000,
    HUGE,
    "\N{GRINNING FACE}",
    "%s%n{0}",
)
TARGETS: Final = (
    *("", " ", ".", "/", "//", "relative", "../up", "{kubelet}", "{kubelet}/", "{kubelet}/pods/.."),
    *("{kubelet}/../cache", "{kubelet}-not/x", "{root}/outside", "{kubelet}/../kubelet/../x", "\0"),
    *("{kubelet}/a\0b", "{kubelet}/pods/out/x"),
    *("{kubelet}/" + "x" * 10_000, "{kubelet}/" + "x/" * 5_000 + "x", "/" + HUGE),
)
BLOCK: Final = csi_pb2.VolumeCapability(block=csi_pb2.VolumeCapability.BlockVolume())
MODES: Final = csi_pb2.VolumeCapability.AccessMode
MOUNT: Final = csi_pb2.VolumeCapability.MountVolume


def capability(mode: int = 0, **mount: object) -> Any:
    """Return a mount capability."""
    return csi_pb2.VolumeCapability(mount=MOUNT(**mount), access_mode=MODES(mode=mode))


KEYS: Final = (
    *("artifact", "artifactUID", "manifestDigest", "csi.storage.k8s.io/ephemeral"),
    "csi.storage.k8s.io/pod.namespace",
)
REFUSED: Final = {"INVALID_ARGUMENT", "PERMISSION_DENIED"}
SERVED: Final = {"OK"}
PUBLISH: Final[Mapping[str, tuple[tuple[object, ...], set[str]]]] = {
    "volume_id": (("",), REFUSED),
    "target_path": (TARGETS, REFUSED),
    "volume_capability": ((None, csi_pb2.VolumeCapability(), BLOCK), REFUSED),
    # The contract ignores these fields; the mount is always read-only.
    "readonly": ((False,), SERVED),
    "publish_context": (({"k": "v"}, {ODD.strip("\0"): HUGE}), SERVED),
    "staging_target_path": (("relative", "/x", ODD), SERVED),
    "secrets": (({"token": ODD}, {"token": HUGE}, {"other": CANARY}, {"": ""}), SERVED),
    "volume_context": ((), REFUSED),  # each key has rows of its own below
}
UNPUBLISH: Final = ("volume_id", "target_path")
HARMLESS: Final[tuple[tuple[str, object], ...]] = (
    *(("volume_id", text) for text in TEXTS if text),
    *(("volume_capability", capability(mode)) for mode in range(8)),
    ("volume_capability", capability(2**31 - 1)),
    ("volume_capability", capability(fs_type=ODD, mount_flags=["rw", "dev", HUGE])),
)


def fields(message: Any) -> set[str]:
    """Return the names of a message's fields."""
    return set(message.DESCRIPTOR.fields_by_name)


def test_every_field_of_the_protocol_has_test_cases() -> None:
    assert fields(csi_pb2.NodePublishVolumeRequest) == set(PUBLISH)
    assert fields(csi_pb2.NodeUnpublishVolumeRequest) == set(UNPUBLISH)


@pytest.fixture
def digest(node: NodeHarness) -> str:
    """Start a plugin with one mount, and create invalid target paths; return the digest."""
    digest = node.add_artifact()
    node.start()
    node.mount(digest, "kept")
    node.wait_for_attempts()
    (node.pods / "loop").symlink_to("loop")
    (node.pods / "out").symlink_to(node.root)
    (node.pods / "file").touch()
    (node.root / "outside").touch()
    return digest


def expand(node: NodeHarness, value: object) -> object:
    """Replace the placeholders for the node's folders in a string."""
    if isinstance(value, str):
        return value.format(kubelet=node.kubelet, root=node.root)
    return value


def check_response(
    node: NodeHarness, response: tuple[str, str], codes: set[str], value: object
) -> None:
    """Check a CSI call's code and that it leaks no secret.

    A failed call must also give a short, printable message and mount nothing.
    """
    shown = str(value)[:80]
    code, message = response
    assert code in codes, (shown, response)
    assert CANARY not in message
    if code != "OK":
        assert message, shown
        assert message.isprintable(), (shown, message)
        assert len(message) < 500, shown
        assert [mount.target for mount in node.mounts.mounts] == [node.target("kept")], shown


@pytest.mark.parametrize("field", [name for name in PUBLISH if PUBLISH[name][0]])
def test_a_wrong_field_in_a_mount_call_gets_its_code_and_breaks_no_later_call(
    node: NodeHarness, digest: str, field: str
) -> None:
    before = sorted(node.root.rglob("*"))
    values, codes = PUBLISH[field]
    for value in values:
        changes: dict[str, Any] = {"token": CANARY} if field != "secrets" else {}
        changes |= {field: expand(node, value)}
        check_response(node, node.publish(digest, "kept2", **changes), codes, value)
        node.unpublish("kept2")
    if codes is REFUSED:
        made = {node.target("kept2").parent, *node.target("kept2").parents}
        assert set(node.root.rglob("*")) - set(before) <= made
    assert node.publish(digest, "next") == ("OK", "")


@pytest.mark.parametrize("name", ["loop", "file"])
def test_a_target_below_a_symlink_loop_or_a_file_fails_with_the_system_error(
    node: NodeHarness, digest: str, name: str
) -> None:
    response = node.publish(digest, "new", target_path=str(node.pods / name / "mount"))
    check_response(node, response, {"INTERNAL"}, name)
    assert response[1].startswith("the target directory cannot be made: ")
    assert node.unpublish("new", target_path=str(node.pods / name / "mount")) == ("OK", "")
    assert node.publish(digest, "new") == ("OK", "")


@pytest.mark.parametrize("key", KEYS)
def test_a_missing_empty_huge_or_hostile_attribute_is_refused(
    node: NodeHarness, digest: str, key: str
) -> None:
    good = {
        "artifact": "qwen",
        "artifactUID": "uid-team-a-qwen",
        "manifestDigest": digest,
        "csi.storage.k8s.io/pod.namespace": "team-a",
        "csi.storage.k8s.io/ephemeral": "true",
    }
    missing = {name: value for name, value in good.items() if name != key}
    for context in (missing, *(good | {key: text} for text in TEXTS), good | {key: "TRUE"}):
        response = node.publish(digest, "new", volume_context=context)
        check_response(node, response, REFUSED, context.get(key))
    assert node.publish(digest, "new", volume_context={})[0] == "PERMISSION_DENIED"
    extra = good | {ODD: HUGE, "artifact ": "other", "csi.storage.k8s.io/pod.name": HUGE}
    assert node.publish(digest, "new", volume_context=extra) == ("OK", "")


def test_ignored_fields_are_served_and_survive_a_restart(node: NodeHarness, digest: str) -> None:
    """Volumes with unusual IDs or capabilities mount, and can be unmounted after a restart."""
    for number, (field, value) in enumerate(HARMLESS):
        response = node.publish(digest, f"p{number}", **{field: value})  # type: ignore[arg-type]
        check_response(node, response, SERVED, value)
    node.restart()
    assert len(node.mounts.mounts) == len(HARMLESS) + 1
    for number in range(len(HARMLESS)):
        assert node.unpublish(f"p{number}", volume_id="another") == ("OK", "")
    assert [mount.target for mount in node.mounts.mounts] == [node.target("kept")]


def test_unpublish_refuses_an_empty_field_and_accepts_a_target_that_is_not_mounted(
    node: NodeHarness, digest: str
) -> None:
    for field in UNPUBLISH:
        check_response(node, node.unpublish("kept", **{field: ""}), {"INVALID_ARGUMENT"}, field)
    for target in TARGETS:
        if target:
            response = node.unpublish("x", target_path=str(expand(node, target)))
            check_response(node, response, SERVED, target)
    assert [mount.target for mount in node.mounts.mounts] == [node.target("kept")]
    assert (node.pods / "file").exists()


def test_an_empty_request_is_answered(node: NodeHarness) -> None:
    """Every RPC of the Node service returns a status, including the unimplemented ones."""
    node.start()
    codes = {
        "NodeGetInfo": "OK",
        "NodeGetCapabilities": "OK",
        "NodePublishVolume": "INVALID_ARGUMENT",
        "NodeUnpublishVolume": "INVALID_ARGUMENT",
    }
    for name in csi_pb2.DESCRIPTOR.services_by_name["Node"].methods_by_name:
        assert node.call(name, plugins_pb2.Empty())[0] == codes.get(name, "UNIMPLEMENTED"), name


def test_the_registrar_accepts_any_error_text(node: NodeHarness, digest: str) -> None:
    """The registrar counts as refused, whatever the reason, until kubelet accepts the driver."""
    registry = node.kubelet / "plugins_registry"
    registry.mkdir()
    registrar = Registrar(node.socket, registry)
    registrar.start()
    with grpc.insecure_channel(f"unix:{registry}/model.csi.gpustack.ai-reg.sock") as channel:
        notify = method(channel, f"{REGISTRATION}NotifyRegistrationStatus")
        for text in (*TEXTS, ""):
            notify(plugins_pb2.RegistrationStatus(error=text), timeout=20)
            assert registrar.refused
        notify(plugins_pb2.RegistrationStatus(plugin_registered=True, error=ODD), timeout=20)
        assert not registrar.refused
        info = method(channel, f"{REGISTRATION}GetInfo")(plugins_pb2.Empty(), timeout=20)
        assert info.type == "CSIPlugin"
        assert info.name == "model.csi.gpustack.ai"
        assert info.endpoint == str(node.socket)
        assert list(info.supported_versions) == ["1.0.0"]
    registrar.stop()
    assert list(registry.iterdir()) == []
