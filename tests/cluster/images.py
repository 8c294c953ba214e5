"""Builds the cluster's images as archives, without a registry.

The product's base image is CLUSTER_PYTHON_IMAGE, or else a Debian from debootstrap with the Python
that the Dockerfile names, from conda-forge. One helper image replaces all third-party images.
"""

import os
import re
import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import yaml

from gpustack_delivery.decisions.settings import WARMUP_IMAGE
from tests.cluster import programs
from tests.cluster.config import Config

REPOSITORY: Final = "localhost/gpustack-delivery"
PAUSE: Final = "localhost/pause:1"
"""containerd's sandbox image."""
_KEPT: Final = 4
"""How many of our image archives are kept; other clusters may not have loaded theirs yet."""
_DEBIAN: Final = "trixie"
"""The Dockerfile's Debian. What is built on it is cached under this name, so a change rebuilds."""
_HELPER: Final = "localhost/helper:1"
_HELPER_SCRIPT: Final = """\
#!/bin/sh
# Acts as the pause container without arguments, and as the registrar with them.
[ $# -gt 0 ] || exec sleep infinity
for flag; do
    shift
    set -- "$@" "$(echo "$flag" | sed s/--kubelet-registration-path/--registration-path/)"
done
exec /opt/gpustack-delivery/bin/gpustack-delivery registrar "$@"
"""
_HELPER_FILE: Final = """\
FROM {product}
COPY helper /helper
USER 0
ENTRYPOINT ["/helper"]
"""


@dataclass(frozen=True, slots=True)
class Image:
    """An image archive and its names."""

    archive: Path
    names: tuple[str, ...]

    @property
    def tag(self) -> str:
        """Return the tag of the first name."""
        return self.names[0].rpartition(":")[2]

    @property
    def state(self) -> str:
        """Return a fingerprint of the archive and its names."""
        return f"{self.archive.stat().st_mtime_ns} {self.names}"


def build(config: Config, checkout: Path) -> list[Image]:
    """Build a checkout's image, and the one that stands in for all third-party images.

    The tag is derived from the image ID, so Helm rolls out every change.
    """
    others = _third_party_images(config, checkout)
    folder = config.downloads / "images"
    folder.mkdir(parents=True, exist_ok=True)
    python = _python_of(checkout)
    base = os.environ.get("CLUSTER_PYTHON_IMAGE") or _make_base(config, python)
    mounts = [f"--volume={path}:{path}:ro" for path in _PIP if Path(path).exists()]
    with tempfile.TemporaryDirectory() as scratch:
        id_file = Path(scratch, "id")
        flags = ("--layers", f"--iidfile={id_file}", f"--build-arg=PYTHON={base}", *mounts)
        _buildah(config, "build", *flags, checkout, what="building the Dockerfile")
        image_id = id_file.read_text().strip().removeprefix("sha256:")
    product = f"{REPOSITORY}:{image_id[:12]}"
    archive = folder / f"product-{image_id[:12]}.tar"
    if not archive.exists():
        _buildah(config, "tag", image_id, product)
        _save(config, product, archive)
        newest = sorted(folder.glob("product-*.tar"), key=lambda one: -one.stat().st_mtime)
        for old in newest[_KEPT:]:
            old.unlink(missing_ok=True)
    helper = folder / f"helper-{python}-{_DEBIAN}.tar"
    if not helper.exists():
        context = config.downloads / "helper"
        context.mkdir(exist_ok=True)
        (context / "helper").write_text(_HELPER_SCRIPT)
        (context / "helper").chmod(0o755)
        (context / "Dockerfile").write_text(_HELPER_FILE.format(product=product))
        _buildah(config, "build", "-t", _HELPER, context, what="building the helper image")
        _save(config, _HELPER, helper)
    return [Image(archive, (product,)), Image(helper, (_HELPER, PAUSE, *others))]


_PIP: Final = ("/etc/ssl/certs", "/etc/pip.conf")
"""The host's pip configuration, mounted during the build."""


def _third_party_images(config: Config, checkout: Path) -> list[str]:
    """Return the images besides the product's that the chart needs."""
    own = f"--set=image.repository={REPOSITORY}"
    objects = yaml.safe_load_all(config.run("helm", "template", "x", checkout / "chart", own))
    found = {image for one in objects if one for image in _images(one)}
    others = sorted(image for image in found if not image.startswith(REPOSITORY))
    return [*others, f"docker.io/{WARMUP_IMAGE.default}"]


def _images(item: dict[str, Any]) -> list[str]:
    pod = (item.get("spec") or {}).get("template") or {}
    return [container["image"] for container in (pod.get("spec") or {}).get("containers") or ()]


def _python_of(checkout: Path) -> str:
    """Return the version of Python that a checkout's Dockerfile names, such as 3.15."""
    [version] = re.findall(r"ARG PYTHON=\S*python:(3\.\d+)", (checkout / "Dockerfile").read_text())
    return str(version)


def _make_base(config: Config, python: str) -> str:
    base = f"localhost/debian-python:{python}-{_DEBIAN}"
    if _has_image(config, base):
        return base
    folder = config.downloads / "debian"
    config.run("rm", "-rf", folder)
    # A private mount namespace keeps debootstrap's mounts from leaking.
    make = ("unshare", "--mount", "debootstrap", "--variant=minbase", "--include=ca-certificates")
    config.run(*make, _DEBIAN, folder, what="installing Debian, once")
    config.run("sh", "-c", f"rm -rf '{folder}'/var/cache/apt/* '{folder}'/var/lib/apt/lists/*")
    programs.install_python(folder, python)
    file = config.downloads / "debian.Dockerfile"
    file.write_text("FROM scratch\nCOPY . /\n")
    _buildah(config, "build", "-f", file, "-t", base, folder, what="packing Debian, once")
    config.run("rm", "-rf", folder)
    return base


def _has_image(config: Config, image: str) -> bool:
    return image in _buildah(config, "images", "--format={{.Name}}:{{.Tag}}").split()


def _save(config: Config, image: str, archive: Path) -> None:
    part = archive.with_suffix(".part")
    part.unlink(missing_ok=True)
    _buildah(config, "push", image, f"docker-archive:{part}:{image}", what="saving an image")
    part.rename(archive)


def _buildah(config: Config, *args: str | Path, what: str = "asking buildah") -> str:
    store = ("--root", config.downloads / "layers", "--runroot", config.downloads / "building")
    isolated = ("env", "BUILDAH_ISOLATION=chroot", "STORAGE_DRIVER=overlay", "buildah")
    return config.run(*isolated, *store, *args, what=what)
