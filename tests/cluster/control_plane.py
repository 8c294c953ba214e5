"""etcd, API server, controllers and scheduler, in a network namespace of their own.

Clients on this machine reach the API server by a relay on loopback, whose address is in the
cluster's kubeconfig.
"""

import socket
import sys
from pathlib import Path
from typing import Final

from tests.cluster.config import CONTROL_PLANE, SERVICES, Config
from tests.cluster.waiting import eventually

_COMPONENTS: Final = ("relay", "scheduler", "controllers", "api-server", "etcd")
"""The control plane's processes in shutdown order: each depends only on those after it."""
_KUBEADM: Final = """\
apiVersion: kubeadm.k8s.io/v1beta3
kind: InitConfiguration
localAPIEndpoint: {{advertiseAddress: {server}, bindPort: 6443}}
nodeRegistration: {{name: {node}}}
---
apiVersion: kubeadm.k8s.io/v1beta3
kind: ClusterConfiguration
kubernetesVersion: {version}
certificatesDir: {certificates}
networking: {{serviceSubnet: {services}}}
apiServer: {{certSANs: [127.0.0.1, {nodes}]}}
"""


def start(config: Config) -> None:
    """Start missing components, reusing existing certificates and data."""
    config.certificates.mkdir(parents=True, exist_ok=True)
    connect(config)
    if not (config.certificates / "super-admin.conf").exists():
        _create_certificates(config)
    start_etcd(config)
    start_api_server(config)
    _serve_loopback(config)
    start_controllers(config)
    start_scheduler(config)


def require_running(config: Config) -> None:
    """Raise ProgramFailed if a component has ended."""
    for name in reversed(_COMPONENTS):
        config.require_running(name, CONTROL_PLANE)


def stop(config: Config) -> None:
    """Kill all components and delete the network namespace."""
    for name in _COMPONENTS:
        config.kill(name, CONTROL_PLANE)
    if config.network(CONTROL_PLANE).exists():
        config.run("ip", "netns", "delete", config.network(CONTROL_PLANE).name)


def kubeadm_file(config: Config, folder: Path, node: str = CONTROL_PLANE) -> Path:
    """Write the kubeadm configuration for generating certificates and kubeconfigs."""
    text = _KUBEADM.format(
        server=config.server,
        nodes=", ".join(map(config.address, range(1, 10))),
        node=node,
        version=config.run("kube-apiserver", "--version").split()[1],
        certificates=config.certificates,
        services=SERVICES,
    )
    file = folder / "kubeadm.yaml"
    file.write_text(text)
    return file


def connect(config: Config) -> None:
    """Create the network that the nodes join."""
    if config.network(CONTROL_PLANE).exists():
        return
    config.run("ip", "netns", "add", config.network(CONTROL_PLANE).name)
    for command in (
        "link add nodes type bridge",
        f"addr add {config.server}/24 dev nodes",
        "link set nodes up",
        "link set lo up",
    ):
        config.run(*config.inside(CONTROL_PLANE, "ip", *command.split()))


def _create_certificates(config: Config) -> None:
    file = kubeadm_file(config, config.folder)
    config.run("kubeadm", "init", "phase", "certs", "all", "--config", file)
    folder = config.certificates
    make = ("kubeadm", "init", "phase", "kubeconfig", "all", "--config", file)
    config.run(*make, "--kubeconfig-dir", folder)
    admin = folder / "super-admin.conf"
    if not admin.exists():  # kubeadm before 1.29 writes only admin.conf
        admin.write_text((folder / "admin.conf").read_text())


def start_etcd(config: Config) -> None:
    flags = {
        "data-dir": config.folder / "etcd",
        "listen-client-urls": "http://127.0.0.1:2379",
        "advertise-client-urls": "http://127.0.0.1:2379",
        "listen-peer-urls": "http://127.0.0.1:2380",
        "log-level": "warn",
        "unsafe-no-fsync": "true",
    }
    _start(config, "etcd", "etcd", flags)


def start_api_server(config: Config) -> None:
    """Start the API server and wait until it is ready."""
    folder = config.certificates
    flags = {
        "etcd-servers": "http://127.0.0.1:2379",
        "advertise-address": config.server,
        "allow-privileged": "true",
        "authorization-mode": "Node,RBAC",
        "enable-admission-plugins": "NodeRestriction",
        "enable-aggregator-routing": "true",
        "service-cluster-ip-range": SERVICES,
        "kubelet-preferred-address-types": "InternalIP",
        "client-ca-file": folder / "ca.crt",
        "tls-cert-file": folder / "apiserver.crt",
        "tls-private-key-file": folder / "apiserver.key",
        "kubelet-client-certificate": folder / "apiserver-kubelet-client.crt",
        "kubelet-client-key": folder / "apiserver-kubelet-client.key",
        "service-account-issuer": "https://kubernetes.default.svc",
        "service-account-key-file": folder / "sa.pub",
        "service-account-signing-key-file": folder / "sa.key",
        "requestheader-client-ca-file": folder / "front-proxy-ca.crt",
        "requestheader-allowed-names": "front-proxy-client",
        "requestheader-username-headers": "X-Remote-User",
        "requestheader-group-headers": "X-Remote-Group",
        "requestheader-extra-headers-prefix": "X-Remote-Extra-",
        "proxy-client-cert-file": folder / "front-proxy-client.crt",
        "proxy-client-key-file": folder / "front-proxy-client.key",
    }
    _start(config, "api-server", "kube-apiserver", flags)
    ready = config.inside(CONTROL_PLANE, "kubectl", "get", "--raw", "/readyz")

    def is_ready() -> bool:
        config.require_running("etcd", CONTROL_PLANE)
        config.require_running("api-server", CONTROL_PLANE)
        return config.succeeds(*ready)

    eventually(is_ready, "the API server is ready")
    # The API server reaches kubelets as a member of this group.
    group = "kubeadm:cluster-admins"
    kubectl = config.inside(CONTROL_PLANE, "kubectl")
    if not config.run(*kubectl, "get", "clusterrolebinding", group, "--ignore-not-found"):
        flags = ("--clusterrole=cluster-admin", f"--group={group}")
        config.run(*kubectl, "create", "clusterrolebinding", group, *flags)


def start_controllers(config: Config) -> None:
    folder = config.certificates
    flags = {
        "use-service-account-credentials": "true",
        "root-ca-file": folder / "ca.crt",
        "service-account-private-key-file": folder / "sa.key",
        "cluster-signing-cert-file": folder / "ca.crt",
        "cluster-signing-key-file": folder / "ca.key",
    }
    account = folder / "controller-manager.conf"
    _start(
        config, "controllers", "kube-controller-manager", {**_kubeconfig_flags(account), **flags}
    )


def start_scheduler(config: Config) -> None:
    _start(
        config,
        "scheduler",
        "kube-scheduler",
        _kubeconfig_flags(config.certificates / "scheduler.conf"),
    )


def _kubeconfig_flags(kubeconfig: Path) -> dict[str, object]:
    names = ("kubeconfig", "authentication-kubeconfig", "authorization-kubeconfig")
    return {**dict.fromkeys(names, kubeconfig), "leader-elect": "false"}


def _start(config: Config, name: str, program: str, flags: dict[str, object]) -> None:
    args = [f"--{flag}={value}" for flag, value in flags.items()]
    config.start(name, CONTROL_PLANE, config.inside(CONTROL_PLANE, program, *args))


def _serve_loopback(config: Config) -> None:
    """Expose the API server on the host's loopback through a relay in its network namespace."""
    if config.pid("relay", CONTROL_PLANE):
        return
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.set_inheritable(True)
        command = (sys.executable, Path(__file__).with_name("relay.py"), str(listener.fileno()))
        relay = config.inside(CONTROL_PLANE, *command, config.server, "6443")
        config.start("relay", CONTROL_PLANE, relay)
        port = listener.getsockname()[1]
    text = (config.certificates / "super-admin.conf").read_text()
    config.kubeconfig.touch(mode=0o600)
    config.kubeconfig.write_text(text.replace(f"{config.server}:6443", f"127.0.0.1:{port}"))
