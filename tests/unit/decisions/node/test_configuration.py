"""How Settings and ModelStores merge into a NodeModelStore's spec, and how that is validated."""

from dataclasses import replace

import pytest

from gpustack_delivery.api_types.node_store import (
    DownloadLimits,
    KubeletThresholds,
    NodeStoreSpec,
    SourceAccess,
    Watermarks,
)
from gpustack_delivery.api_types.stores import ModelStore
from gpustack_delivery.decisions import settings
from gpustack_delivery.decisions.node.configuration import (
    check,
    merge,
    read_thresholds,
    settings_of,
)
from gpustack_delivery.decisions.settings import effective

DEFAULTS = effective({}, {})
GPU = {"pool": "gpu"}
DEFAULT_SPEC = NodeStoreSpec(
    watermarks=Watermarks(80, 70),
    download=DownloadLimits(8, 0),
    hub=SourceAccess("https://huggingface.co", "https://www.modelscope.cn"),
    peer_sync_enabled=True,
)


def store(name: str, selector: dict[str, object], **spec: object) -> ModelStore:
    """Return a ModelStore."""
    return ModelStore.from_wire(
        {"metadata": {"name": name}, "spec": {"nodeSelector": selector, **spec}}
    )


def test_store_overrides_what_it_states() -> None:
    """A field that a ModelStore sets, even to 0, overrides the cluster's Setting; others do not."""
    pool = store("a", {}, watermarks={"highPercent": 60, "lowPercent": 50})
    spec = merge(DEFAULTS, [pool], GPU, None, None).spec
    assert spec == replace(DEFAULT_SPEC, watermarks=Watermarks(60, 50), store="a")
    slow = DEFAULTS | {settings.DOWNLOAD_BANDWIDTH.name: "1Mi"}
    free = store("a", {}, download={"concurrency": 2, "bytesPerSecond": 0})
    spec = merge(slow, [free], GPU, None, None).spec
    assert spec is not None
    assert spec.download == DownloadLimits(2, 0)
    spec = merge(slow, [], GPU, None, None).spec
    assert spec is not None
    assert spec.download == DownloadLimits(8, 2**20)


def test_the_settings_can_be_read_back_from_a_spec() -> None:
    """`settings_of` recovers the cluster's Settings from a NodeModelStore's spec.

    It leaves out limits that may come from a ModelStore.
    """
    hub = SourceAccess("https://a", "https://b", "http://c", "d", "e")
    spec = NodeStoreSpec(Watermarks(66, 55), DownloadLimits(3, 7), hub, peer_sync_enabled=False)
    assert merge(settings_of(spec), [], GPU, None, None).spec == spec
    assert settings.HIGH_WATERMARK.name not in settings_of(replace(spec, store="a"))


def test_crossed_watermarks_of_a_store_keep_the_last_pair() -> None:
    """If a store's low watermark is not below its high one, both are ignored."""
    crossed = store("a", {}, watermarks={"highPercent": 50, "lowPercent": 60})
    merged = merge(DEFAULTS, [crossed], GPU, None, DEFAULT_SPEC)
    assert merged.spec == replace(DEFAULT_SPEC, store="a")
    assert "watermark" in merged.problems[0]
    assert merge(DEFAULTS, [crossed], GPU, None, None).spec == merged.spec


def test_broken_selector_freezes_only_its_own_nodes() -> None:
    """A node of a store whose selector broke keeps its spec; any other node is updated."""
    broken = store("a", {"matchExpressions": [{"key": "x", "operator": "Near"}]})
    inside = merge(DEFAULTS, [broken], GPU, None, replace(DEFAULT_SPEC, store="a"))
    assert inside.spec is None
    assert "ModelStore a" in inside.problems[0]
    outside = merge(DEFAULTS, [broken], GPU, None, DEFAULT_SPEC)
    assert outside.spec == DEFAULT_SPEC


@pytest.mark.parametrize(
    ("spec", "expected"),
    [
        (replace(DEFAULT_SPEC, watermarks=Watermarks(70, 70)), "watermarks"),
        (replace(DEFAULT_SPEC, watermarks=Watermarks(96, 70)), "watermarks"),
        (replace(DEFAULT_SPEC, watermarks=Watermarks(80, 0)), "watermarks"),
        (replace(DEFAULT_SPEC, download=DownloadLimits(0)), "concurrency"),
        (replace(DEFAULT_SPEC, download=DownloadLimits(65)), "concurrency"),
        (replace(DEFAULT_SPEC, download=DownloadLimits(8, -1)), "bytesPerSecond"),
        (replace(DEFAULT_SPEC, hub=SourceAccess("")), "huggingFaceEndpoint"),
        (replace(DEFAULT_SPEC, hub=SourceAccess("https://h", "ms")), "modelScopeEndpoint"),
        (replace(DEFAULT_SPEC, hub=SourceAccess("https://h", https_proxy="p")), "httpsProxy"),
        (
            replace(DEFAULT_SPEC, hub=SourceAccess("https://h", ca_bundle_config_map="_")),
            "caBundle",
        ),
        (replace(DEFAULT_SPEC, kubelet=KubeletThresholds("101%")), "nodefsAvailable"),
        (replace(DEFAULT_SPEC, kubelet=KubeletThresholds("", "-1Gi")), "imagefsAvailable"),
        (replace(DEFAULT_SPEC, kubelet=KubeletThresholds("much")), "nodefsAvailable"),
        (replace(DEFAULT_SPEC, kubelet=KubeletThresholds("", "", 101)), "imageGCHigh"),
    ],
)
def test_check_names_the_field(spec: NodeStoreSpec, expected: str) -> None:
    (problem,) = check(spec)
    assert expected in problem


def test_check_reports_everything() -> None:
    """All invalid fields are reported together, and valid kubelet thresholds pass."""
    spec = replace(DEFAULT_SPEC, watermarks=Watermarks(0, 0), download=DownloadLimits(0, -1))
    assert len(check(spec)) == 3
    assert check(replace(DEFAULT_SPEC, kubelet=KubeletThresholds("12.5%", "20Gi", 85))) == ()


@pytest.mark.parametrize(
    "configuration",
    [
        {},
        {"evictionHard": None, "imageGCHighThresholdPercent": "85"},
        {"evictionHard": {"nodefs.available": "much", "imagefs.available": 7}},
        {"imageGCHighThresholdPercent": 101},
        {"imageGCHighThresholdPercent": True},
    ],
)
def test_unusable_thresholds_are_left_out(configuration: dict[str, object]) -> None:
    assert read_thresholds({"kubeletconfig": configuration}) == KubeletThresholds()


@pytest.mark.parametrize("response", [None, [], "x", {}, {"kubeletconfig": []}])
def test_a_malformed_configz_is_an_error(response: object) -> None:
    """The response must have a kubeletconfig object."""
    with pytest.raises(ValueError, match="kubeletconfig"):
        read_thresholds(response)
