"""Finds or installs the cluster's binaries.

CLUSTER_PROGRAMS is searched before PATH. micromamba installs Kubernetes if it is missing or has the
wrong version; system tools come from Debian packages.

`python -m tests.cluster.programs` names all that is missing. `make cluster` runs that before it
sets up anything, so this module needs only the standard library.
"""

import os
import shutil
import sys
from collections.abc import Iterable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Final

from tests import conda
from tests.cluster.config import ClusterUnavailable, Config

_KUBERNETES: Final = (
    "kube-apiserver",
    "kube-controller-manager",
    "kube-scheduler",
    "kubeadm",
    "kubectl",
    "kubelet",
    "kube-proxy",
)
_PACKAGES: Final = {"etcd": "etcd", "helm": "kubernetes-helm", "bridge": "cni-plugins"}
"""conda-forge packages other than Kubernetes, by program."""
_DEBIAN: Final = {
    "buildah": "buildah",
    "conntrack": "conntrack",
    "containerd": "containerd",
    "debootstrap": "debootstrap",
    "ip": "iproute2",
    "iptables": "iptables",
    "nsenter": "util-linux",
    "runc": "runc",
}
"""Debian packages, by program."""
_CNI_FOLDERS: Final = ("/opt/cni/bin", "/usr/lib/cni")


def find(config: Config) -> Config:
    """Return the configuration with a PATH that has all programs.

    Raises:
        ClusterUnavailable: a program is missing, or this process may not create namespaces.
    """
    if lacking := obstacles(config):
        raise ClusterUnavailable("; ".join(lacking))
    found = _with_programs(config)
    if not _complete(found):
        _install(config)
    return found


def obstacles(config: Config) -> list[str]:
    """Return all that keeps a cluster from starting here, each with its remedy."""
    if sys.platform != "linux":
        return ["a cluster of namespaces needs Linux and root"]
    found = _with_programs(config)
    lacking = []
    if os.geteuid() != 0:
        lacking.append("a cluster of namespaces needs root")
    elif not found.succeeds("unshare", "--mount", "--net", "true"):
        lacking.append("root may not create namespaces here: use a virtual machine")
    try:
        require(_DEBIAN)
    except ClusterUnavailable as error:
        lacking.append(str(error))
    if not shutil.which("micromamba") and not _complete(found):
        lacking.append(_without_kubernetes(config, "micromamba is not on PATH"))
    if not shutil.which("micromamba") and not os.environ.get("CLUSTER_PYTHON_IMAGE"):
        lacking.append("the base image needs micromamba on PATH, or a name in CLUSTER_PYTHON_IMAGE")
    return lacking


def require(packages: Mapping[str, str]) -> None:
    """Raise ClusterUnavailable if a program is missing; `packages` has Debian's name for each."""
    if missing := _absent(packages, _path()):
        names = " ".join(packages[program] for program in missing)
        raise ClusterUnavailable(f"{', '.join(missing)} not found: apt-get install {names}")


def install(config: Config, extra: Mapping[str, str]) -> list[str]:
    """Install missing Debian packages if possible, and return their names."""
    possible = sys.platform == "linux" and os.geteuid() == 0 and shutil.which("apt-get")
    wanted = {**_DEBIAN, **extra}
    packages = [wanted[program] for program in _absent(wanted, _path())] if possible else []
    if packages:
        apt = ("env", "DEBIAN_FRONTEND=noninteractive", "apt-get")
        config = replace(config, path=_path())
        config.succeeds(*apt, "update")  # an unrelated source may fail
        config.run(
            *apt,
            "install",
            "-y",
            "--option=DPkg::Lock::Timeout=300",  # automatic upgrades may be running
            "--no-remove",
            "--no-install-recommends",
            *packages,
            what="installing Debian packages",
        )
    return packages


def install_python(root: Path, version: str) -> None:
    """Add a Python to a Debian's root folder, under the names that Docker's images give it."""
    # In /usr/local, its libraries would replace the system's.
    prefix = root / "opt" / "python"
    try:
        conda.install(prefix, f"python={version}", mounted_at=Path("/opt/python"))
    except conda.NotInstalled as error:
        raise ClusterUnavailable(f"Python {version} cannot be installed: {error}") from error
    for name in ("python", "python3"):
        (root / "usr" / "local" / "bin" / name).symlink_to("/opt/python/bin/python3")
    # Those images trust the system's CAs.
    (prefix / "ssl" / "cert.pem").unlink()
    (prefix / "ssl" / "cert.pem").symlink_to("/etc/ssl/certs/ca-certificates.crt")


def _path() -> str:
    named = os.environ.get("CLUSTER_PROGRAMS")
    folders = [named, f"{named}/bin"] if named else []
    return os.pathsep.join([*folders, os.environ.get("PATH", os.defpath), "/usr/sbin", "/sbin"])


def _absent(programs: Iterable[str], path: str) -> list[str]:
    return [program for program in programs if not shutil.which(program, path=path)]


def _with_programs(config: Config) -> Config:
    """Return the configuration with the host's programs, or else with those that we install."""
    of_the_host = replace(config, path=_path(), cni_plugins=_cni_plugins())
    if _complete(of_the_host):
        return of_the_host
    own = _own_folder(config)
    path = os.pathsep.join([str(own / "bin"), _path()])
    return replace(config, path=path, cni_plugins=str(own / "lib" / "cni"))


def _own_folder(config: Config) -> Path:
    return config.downloads / f"programs-{config.kubernetes}"


def _complete(config: Config) -> bool:
    """Return whether all programs are present and Kubernetes has the right version."""
    if _absent([*_KUBERNETES, "etcd", "helm"], config.path) or not config.cni_plugins:
        return False
    return f"v{config.kubernetes}." in config.run("kubelet", "--version")


def _cni_plugins() -> str:
    """Return the folder of the CNI plugins, or ""."""
    found = shutil.which("bridge", path=os.pathsep.join(_CNI_FOLDERS)) or ""
    return found and str(Path(found).parent)


def _install(config: Config) -> None:
    parts = [f"kubernetes-{part}={config.kubernetes}" for part in ("server", "node", "client")]
    try:
        conda.install(_own_folder(config), *parts, *_PACKAGES.values())
    except conda.NotInstalled as error:
        raise ClusterUnavailable(_without_kubernetes(config, str(error))) from error


def _without_kubernetes(config: Config, why_not_installed: str) -> str:
    return (
        f"Kubernetes {config.kubernetes}, etcd, Helm and the CNI plugins not found, and "
        f"{why_not_installed}: put them on PATH or into the folder CLUSTER_PROGRAMS"
    )


if __name__ == "__main__":
    sys.exit("\n".join(f"cluster: {each}" for each in obstacles(Config.from_environment())) or None)
