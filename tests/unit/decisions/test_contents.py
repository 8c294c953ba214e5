"""Warnings about files that were probably uploaded to a bucket or a registry by mistake."""

import pytest

from gpustack_delivery.api_types.manifest import ManifestEntry
from gpustack_delivery.decisions.artifacts.contents import describe_contents


def describe(*paths, size_bytes=1000):
    return describe_contents([ManifestEntry(path, size_bytes, "") for path in paths], ())


@pytest.mark.parametrize(
    ("paths", "said"),
    [
        (["a.bin", ".git/HEAD", ".git/lfs/b", "x/.DS_Store"], "have '.git/', 'x/.DS_Store', left"),
        (["a.bin", "checkpoint-5/a.bin", "optimizer.pt"], "'checkpoint-5/', 'optimizer.pt', which"),
        (["a.bin", "._a.bin", "x/._b", "x._c"], "have '._a.bin', 'x/._b', left"),
        (["a.bin.rclonelink"], "links 'a.bin.rclonelink'"),
        (["model.tar.gz", "README.md"], "nothing unpacks 'model.tar.gz'"),
        (["v3/a.bin", "v3/config.json", "LICENSE"], "in the subfolder 'v3/'"),
    ],
)
def test_unintended_files_cause_a_warning(paths, said):
    assert said in describe(*paths)


def test_git_lfs_pointers_cause_a_warning_but_real_weights_do_not():
    assert "'a.safetensors' may be only Git LFS" in describe("a.safetensors", size_bytes=134)
    assert not describe("a.safetensors", ".gitattributes", "unet/b.bin", "data.zip")
