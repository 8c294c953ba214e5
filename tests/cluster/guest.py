"""Starts a node in a virtual machine that has only cgroup v2, whatever this host has.

The guest is Debian 13 with systemd, systemd-resolved, AppArmor and nftables. QEMU emulates it
without KVM and without a network. It reads this host's files at /host, and `guest_checks.py` runs
in a login session of its root user.
"""

import hashlib
import platform
import shlex
import subprocess
import sysconfig
import tempfile
from pathlib import Path
from typing import Final

from tests.cluster import programs
from tests.cluster.config import ClusterUnavailable, Config, last_lines

HOST_PACKAGES: Final = {
    "mkfs.ext4": "e2fsprogs",
    "mmdebstrap": "mmdebstrap",
    "qemu-system-x86_64": "qemu-system-x86",
}
"""The Debian packages that this host needs, by program."""
_GUEST_PACKAGES: Final = (
    "linux-image-amd64 systemd-sysv systemd-resolved libpam-systemd login dbus udev apparmor",
    "conntrack containerd iproute2 iptables runc",
)
_PYTHON: Final = sysconfig.get_python_version()
"""The guest imports the packages of this environment, so it needs the same version."""
_TIMEOUT_SECONDS: Final = 1800

# The first serial port has the kernel's messages, the second the output, the third the exit status.
_SETUP: Final = """\
cd "$1"
ln -sf ../run/systemd/resolve/stub-resolv.conf etc/resolv.conf
echo guest >etc/hostname
cat >etc/fstab <<END
/dev/vdb /cluster ext4 defaults
host /host 9p ro,trans=virtio,cache=loose,msize=512000
END
cat >etc/systemd/system/checks.service <<END
[Unit]
After=systemd-user-sessions.service systemd-logind.service systemd-resolved.service
SuccessAction=poweroff-immediate
FailureAction=poweroff-immediate
[Service]
User=root
PAMName=login
ExecStart=sh -c 'sh -el /cluster/login.sh <>/dev/ttyS1 >&0 2>&0; echo \\$\\$? >/dev/ttyS2'
END
ln -s ../checks.service etc/systemd/system/multi-user.target.wants/
"""
_LOGIN: Final = """\
cd {checkout}
PYTHONPATH={packages} python3 -u -m tests.cluster.guest_checks /cluster
"""
_KERNEL_FLAGS: Final = (
    "root=/dev/vda rw console=ttyS0 quiet panic=-1 cgroup_no_v1=all "
    "mitigations=off init_on_alloc=0 transparent_hugepage=never "
    "systemd.default_device_timeout_sec=600 "
    # These take much of the boot time. A node's containerd loads its AppArmor profile by itself.
    "systemd.mask=apparmor.service systemd.mask=containerd.service"
)


def run(config: Config, checkout: Path) -> bool:
    """Boot a virtual machine that runs `guest_checks`, and return whether they passed.

    Raises:
        ClusterUnavailable: this host cannot run the guest, or the guest ended without a result.
    """
    if platform.machine() != "x86_64":
        raise ClusterUnavailable("installing the guest needs an x86-64 host")
    programs.require(HOST_PACKAGES)
    config.downloads.mkdir(parents=True, exist_ok=True)
    system = _install_system(config)
    with tempfile.TemporaryDirectory(dir=config.downloads) as name:
        scratch = Path(name)
        files = scratch / "files"
        files.mkdir()
        in_guest = shlex.quote(f"/host{checkout.resolve()}")
        packages = shlex.quote(f"/host{sysconfig.get_path('purelib')}")
        (files / "login.sh").write_text(_LOGIN.format(checkout=in_guest, packages=packages))
        _make_disk(config, files, scratch / "cluster.ext4")
        return _boot(config, system, scratch)


def _install_system(config: Config) -> Path:
    """Return the folder with the guest's kernel and root disk, which is made once."""
    packages = ",".join(" ".join(_GUEST_PACKAGES).split())
    recipe = hashlib.sha256((packages + _SETUP + _PYTHON).encode()).hexdigest()[:12]
    system = config.downloads / f"guest-{recipe}"
    if system.exists():
        return system
    with tempfile.TemporaryDirectory(dir=config.downloads) as name:
        root = Path(name, "root")
        flags = ("--variant=apt", "--dpkgopt=force-unsafe-io", f"--include={packages}")
        # A private mount namespace keeps mmdebstrap's mounts from leaking.
        install = ("unshare", "--mount", "mmdebstrap", *flags, "trixie", root)
        config.run(*install, what="installing the guest's Debian, once")
        programs.install_python(root, _PYTHON)
        config.run("sh", "-ec", _SETUP, "sh", root)
        result = Path(name, "result")
        result.mkdir()
        for file in ("vmlinuz", "initrd.img"):
            (root / file).resolve().rename(result / file)
        _make_disk(config, root, result / "root.ext4")
        result.rename(system)
    return system


def _make_disk(config: Config, folder: Path, disk: Path) -> None:
    """Copy a folder to a sparse disk image."""
    config.run("mkfs.ext4", "-q", "-O", "^has_journal", "-d", folder, disk, "8G")


def _boot(config: Config, system: Path, scratch: Path) -> bool:
    console = config.downloads / "guest.log"
    status = scratch / "status"
    command = [
        "qemu-system-x86_64",
        *("-accel", "tcg", "-smp", "1", "-m", "2G"),
        *("-nodefaults", "-nic", "none", "-display", "none", "-no-reboot"),
        *("-kernel", f"{system}/vmlinuz", "-initrd", f"{system}/initrd.img"),
        *("-append", _KERNEL_FLAGS),
        *("-drive", f"file={system}/root.ext4,format=raw,if=virtio,snapshot=on"),
        *("-drive", f"file={scratch}/cluster.ext4,format=raw,if=virtio,cache=unsafe"),
        *("-virtfs", "local,path=/,mount_tag=host,security_model=none,readonly=on,multidevs=remap"),
        *("-serial", f"file:{console}", "-serial", "stdio", "-serial", f"file:{status}"),
    ]
    try:
        subprocess.run(  # noqa: S603 - our own arguments
            command,
            env=config.environment(),
            stdin=subprocess.DEVNULL,
            timeout=_TIMEOUT_SECONDS,
            check=True,
        )
    except subprocess.SubprocessError as error:
        raise ClusterUnavailable(f"{error} {last_lines(console)}") from None
    if not status.read_text():
        raise ClusterUnavailable(f"the guest ended without a result. {last_lines(console)}")
    return status.read_text().strip() == "0"
