"""The plugin's host mounts, wherever the cache and its disk lie relative to kubelet's directory."""

from pathlib import PurePosixPath
from subprocess import CalledProcessError
from typing import Any, Final

import pytest

from tests.chart.charts import HELMS, RELEASE, ours, render_with_helm

_KUBELET: Final = "/data/k8s/kubelet"
_PLUGINS: Final = f"DaemonSet {RELEASE}-model-manager"
_BELOW: Final = (f"{_KUBELET}/models", f"{_KUBELET}/disk/a/models")
_ELSEWHERE: Final = (
    "/models",
    "/data/k8s",
    "/data/k8s/models",
    "/data/k8s/kube",
    f"{_KUBELET}-models",
    f"{_KUBELET}2/models",
    f"/mnt{_KUBELET}/models",
)
_LAYOUTS: Final = [
    (cache, str(disk))
    for cache in (*_BELOW, *_ELSEWHERE)
    for disk in ("", cache, *PurePosixPath(cache).parents[:-1])
]


def _values(cache: str, disk: str = "", kubelet: str = _KUBELET) -> dict[str, Any]:
    return {"modelManager": {"kubeletDir": kubelet, "rootPath": cache, "requiredMount": disk}}


@pytest.mark.parametrize(("cache", "disk"), _LAYOUTS)
def test_the_plugin_sees_its_cache_and_its_host_mounts_do_not_propagate_back(
    cache: str, disk: str
) -> None:
    pod = ours(_values(cache, disk))[_PLUGINS]["spec"]["template"]["spec"]
    main = pod["containers"][0]
    mounts = {PurePosixPath(mount["mountPath"]): mount for mount in main["volumeMounts"]}
    assert len(mounts) == len(main["volumeMounts"])
    for outer, mount in mounts.items():
        if mount.get("mountPropagation") == "Bidirectional":
            assert [inner for inner in mounts if outer in inner.parents] == []

    def source(path: PurePosixPath) -> PurePosixPath:
        (volume,) = (one for one in pod["volumes"] if one["name"] == mounts[path]["name"])
        return PurePosixPath(volume["hostPath"]["path"])

    flags = dict(argument.split("=", 1) for argument in main["args"][1:])
    root = PurePosixPath(flags["--cache-root"])
    assert str(source(root)) == cache
    assert {"name": "MODEL_MANAGER_CACHE_ROOT", "value": str(root)} in main["env"]
    assert (str(root) == cache) == (cache in _ELSEWHERE)
    if disk:
        watched = PurePosixPath(flags["--host-root"] + flags["--required-mount"])
        assert str(source(watched.parent) / watched.name) == disk
        assert str(disk / root.relative_to(flags["--required-mount"])) == cache


@pytest.mark.parametrize("major", HELMS)
def test_helm_and_the_emulator_agree_on_a_cache_below_the_kubelet_folder(major: str) -> None:
    values = _values(_BELOW[0], _KUBELET)
    assert render_with_helm(major, values)[_PLUGINS] == ours(values)[_PLUGINS]


@pytest.mark.parametrize("major", HELMS)
@pytest.mark.parametrize(
    "cache", [_KUBELET, f"{_KUBELET}/", "/data/./k8s/kubelet/models", f"/mnt/..{_KUBELET}/models"]
)
def test_equal_paths_and_dots_are_refused(major: str, cache: str) -> None:
    """`rootPath` must not be kubelet's directory or have `.` or `..`: paths compare as text."""
    with pytest.raises(CalledProcessError) as refused:
        render_with_helm(major, _values(cache))
    assert "rootPath" in refused.value.stderr
