"""Compares the installation's objects with its release, to find absent, changed or deleted ones.

This module has no list of what the chart installs. It finds the existing objects by the chart's
label, and takes the expected ones from Helm's record of the release. Without such a record, it uses
the `INSTALLED_WITH` annotation of the chart's workloads, which has only kinds and names.
"""

from collections.abc import Iterator
from contextlib import suppress
from functools import cached_property
from typing import Any, Final

from gpustack_delivery.api_types.conditions import TRUE, read_conditions
from gpustack_delivery.api_types.resources import LEASES, NAMESPACES, SECRETS, Json, Resource
from gpustack_delivery.cli.doctor.finding import NoticeError, ProblemError, named
from gpustack_delivery.cli.doctor.helm import DEPLOYED, HelmRecord, read_record
from gpustack_delivery.cli.doctor.objects import release_finalizers, resource_of
from gpustack_delivery.cli.shell import IF_VALUES, Command, command
from gpustack_delivery.decisions.settings import SECRET_NAME
from gpustack_delivery.errors import NotFoundError
from gpustack_delivery.kube.objects import get_or_none, list_all
from gpustack_delivery.ports import Kube
from gpustack_delivery.version import build_version

LABEL: Final = ("app.kubernetes.io/name", "gpustack-delivery")
KINDS: Final = {
    "apps/v1": ("Deployment", "DaemonSet"),
    "rbac.authorization.k8s.io/v1": ("ClusterRoleBinding", "ClusterRole", "RoleBinding", "Role"),
    "v1": ("Service", "ServiceAccount", "ConfigMap", "ResourceQuota"),
    "admissionregistration.k8s.io/v1": (
        "MutatingWebhookConfiguration",
        "ValidatingWebhookConfiguration",
    ),
    "apiregistration.k8s.io/v1": ("APIService",),
    "storage.k8s.io/v1": ("CSIDriver",),
    "networking.k8s.io/v1": ("NetworkPolicy",),
    "policy/v1": ("PodDisruptionBudget",),
    "monitoring.coreos.com/v1": ("PodMonitor", "PrometheusRule"),
}
"""The kinds that are searched for the chart's label, by API version."""
INSTALLED_WITH: Final = "worker.gpustack.ai/installed-with"
# Admission policies and autoscalers legitimately change workloads, so their Pods are checked
# instead. CRDs are checked in `definitions`.
_NOT_COMPARED: Final = frozenset({"Deployment", "DaemonSet", "CustomResourceDefinition"})
_INSTALL: Final = "from your checkout, install the chart with your values, or sync it"


class Installation:
    """The chart's objects in a cluster and Helm's record of them, each read on first use.

    Every member raises `KubeError` if what it needs cannot be read.
    """

    def __init__(self, kube: Kube) -> None:
        self.kube = kube

    @cached_property
    def objects(self) -> list[Json]:
        """Return the objects with the chart's label, except those of its uninstall hook."""
        found: list[Json] = []
        for version, kinds in KINDS.items():
            for kind in kinds:
                with suppress(NotFoundError):  # no Prometheus Operator
                    resource = resource_of(version, kind)
                    found += list_all(self.kube, resource, label_selector="=".join(LABEL))
        return [one for one in found if "helm.sh/hook" not in _metadata(one, "annotations")]

    @cached_property
    def home(self) -> tuple[str, str] | None:
        """Return the name and the namespace of the release, or None if the chart is not installed.

        A ClusterRoleBinding's subject still names the namespace after the namespace has been
        deleted. Objects that Helm manages are preferred to others with the same label.
        """
        first = None
        for one in self.objects:
            place = (one.get("subjects") or [one["metadata"]])[0]
            release = _release(one)
            by_helm = "meta.helm.sh/release-name" in _metadata(one, "annotations")
            if not (release and place.get("namespace")):
                continue
            if by_helm:
                return release, place["namespace"]
            if first is None:
                first = (release, place["namespace"])
        return first

    @cached_property
    def record(self) -> HelmRecord | None:
        """Return Helm's record of the release."""
        if not self.home:
            return None
        return read_record(self.kube, *self.home)

    def find_all(self, kind: Resource) -> list[Json]:
        """Return the release's objects of a kind, such as the DaemonSet of each pool."""
        if self.home is None:
            return []
        release, _ = self.home
        return [one for one in self.objects if (one["kind"], _release(one)) == (kind.kind, release)]

    def find(self, kind: Resource) -> Json | None:
        """Return the release's first object of a kind, such as its Deployment, or None."""
        return next(iter(self.find_all(kind)), None)

    def lost(
        self, message: str, *first: Command, kind: type[ProblemError] = ProblemError
    ) -> ProblemError:
        """Return a problem whose remedy is to apply the release again.

        Args:
            first: the commands to run before that.
            kind: `NoticeError` makes it a warning.
        """
        if self.home and self.record:
            release, namespace = self.home
            force = []
            if self.record.server_side:  # Helm 3 has no such flag
                force.append("--force-conflicts")
            revision = str(self.record.revision)
            again = command("helm rollback {} {} -n {}", release, revision, [namespace, *force])
            remedy = "have Helm apply the release again, as it is"
            if self.record.newest_status != DEPLOYED:
                remedy = (
                    f"once no Helm command is running, go back to revision {revision}, which "
                    "undoes any later upgrade"
                )
            return kind(message, remedy, *first, again)
        remedy = "sync or apply the chart's manifests again"
        if first:
            remedy += "; before that"
        return kind(message, remedy, *first)

    @cached_property
    def namespace_problem(self) -> ProblemError | None:
        """Return a problem if the chart is missing, or its namespace is gone or terminating."""
        release, name = self.home or ("gpustack-delivery", "gpustack-system")
        install = command(
            IF_VALUES + "helm upgrade --install {} ./chart -n {} --create-namespace -f values.yaml",
            release,
            name,
        )
        namespace = get_or_none(self.kube, NAMESPACES, name)
        if namespace is None or not namespace["metadata"].get("deletionTimestamp"):
            if self.home is None:
                return ProblemError("the chart is not installed", _INSTALL, install)
            if namespace:
                return None
            message = f"{name} is gone, with the worker, the plugins and the Settings"
            remedy = f"{_INSTALL}; then set the Settings again"
            return ProblemError(message, remedy, install)
        conditions = read_conditions(namespace.get("status") or {})
        held = [one.message for one in conditions if one.status == TRUE]
        apis = [one["metadata"]["name"] for one in self.objects if one["kind"] == "APIService"]
        remedy = f"once it is gone, {_INSTALL}; then set the Settings again"
        first = []
        if apis:
            remedy = f"unregister the public API, or no namespace's deletion ends; {remedy}"
            first.append(command("kubectl delete apiservice {}", apis))
        return ProblemError(
            "; ".join([f"{name} is being deleted, with the worker, plugins and Settings", *held]),
            remedy,
            *first,
            command("kubectl wait --for=delete namespace/{} --timeout=10m", name),
            install,
        )


def check_namespace(installation: Installation) -> str:
    """Check that the release's namespace exists and is not being deleted."""
    if installation.namespace_problem:
        raise installation.namespace_problem
    release, namespace = installation.home or ("", "")
    return f"{namespace}, with the release {release}"


def describe_versions(installation: Installation) -> str:
    """Describe the versions of this command, of the chart and of its images."""
    workloads = [one for one in installation.objects if one["kind"] in KINDS["apps/v1"]]
    charts = {_metadata(one, "labels").get("app.kubernetes.io/version", "?") for one in workloads}
    images = {one["spec"]["template"]["spec"]["containers"][0]["image"] for one in workloads}
    text = f"this command is {build_version()}"
    if workloads:
        text += f"; the chart is {', '.join(sorted(charts))}, with {', '.join(sorted(images))}"
    return text


def check_objects(installation: Installation) -> Iterator[ProblemError | str]:
    """Yield problems for the chart's objects that are being deleted, absent or changed."""
    record = installation.record
    problems = []
    live = {_key(one): one for one in installation.objects}
    live |= {_key(one): one for one in _made_by_the_worker(installation)}
    absent = [] if record else _absent_by_annotation(installation)
    changed = []
    for wanted in record.objects if record else ():
        if LABEL not in _metadata(wanted, "labels").items():
            continue  # an object of a parent chart that includes ours
        found = live.get(_key(wanted)) or _get(installation.kube, wanted)
        if found is None:
            absent.append(_title(wanted))
        elif wanted["kind"] not in _NOT_COMPARED:
            live[_key(wanted)] = found
            paths = list(_differences(wanted | {"metadata": {"labels": dict([LABEL])}}, found))
            if paths:
                changed.append(f"{_title(wanted)} ({paths[0].lstrip('.')})")
    ending = [one for one in live.values() if one["metadata"].get("deletionTimestamp")]
    if ending:
        held = [f"{_title(one)} ({', '.join(_metadata(one, 'finalizers'))})" for one in ending]
        release = (release_finalizers(one["kind"].lower(), one) for one in ending)
        message = f"being deleted, and held by finalizers: {named(held)}"
        problems.append(installation.lost(message, *release))
    if absent:
        problems.append(installation.lost(f"absent: {named(absent)}"))
    if record and record.newest_status != DEPLOYED:
        message = f"Helm's last operation is {record.newest_status}, unless it is still running"
        problems.append(installation.lost(message, kind=NoticeError))
    elif changed:
        message = f"changed since Helm wrote them: {named(changed)}; the remedy undoes that"
        problems.append(installation.lost(message, kind=NoticeError))
    yield from problems
    if not problems and record:
        yield f"as in revision {record.revision} of the release"
    elif not problems:
        yield "none is missing or being deleted; changes cannot be detected without a Helm release"


def _absent_by_annotation(installation: Installation) -> list[str]:
    """Return the kind and name of each missing object that the workloads' annotation lists."""
    notes = (_metadata(one, "annotations").get(INSTALLED_WITH, "") for one in installation.objects)
    wanted = {name.replace("/", " ") for note in notes for name in note.split()}
    return sorted(wanted - set(map(_title, installation.objects)))


def _made_by_the_worker(installation: Installation) -> Iterator[Json]:
    """Yield the Secrets and the Lease that the worker creates, if they exist.

    An absent one is not reported here. The worker creates it again, and `check_settings` reports
    lost Settings.
    """
    release, namespace = installation.home or ("", "")
    # The chart's fullnameOverride may have replaced the release's name in these names.
    worker = installation.find(resource_of("apps/v1", "Deployment"))
    prefix = worker["metadata"]["name"].removesuffix("-worker") if worker else release
    names = (SECRETS, SECRET_NAME), (SECRETS, f"{prefix}-webhook"), (LEASES, f"{prefix}-worker")
    for kind, name in names:
        found = get_or_none(installation.kube, kind, name, namespace)
        if found:
            yield found


def _get(kube: Kube, wanted: Json) -> Json | None:
    kind, namespace, name = _key(wanted)
    return get_or_none(kube, resource_of(wanted["apiVersion"], kind), name, namespace)


def _differences(wanted: Any, found: Any, path: str = "") -> Iterator[str]:
    """Yield the field paths at which a live object, `found`, differs from the `wanted` one.

    Values that only `found` has, such as defaults, are no difference.
    """
    if isinstance(wanted, dict):
        if not isinstance(found, dict):
            found = {}
        for key, value in wanted.items():
            yield from _differences(value, found.get(key), f"{path}.{key}")
    elif isinstance(wanted, list):
        if not all(_has_item(found, item) for item in wanted):
            yield path
    elif wanted is not None and wanted != found and (wanted or found):
        yield path


def _has_item(found: Any, wanted: Any) -> bool:
    if not isinstance(found, list):
        return False
    return any(list(_differences(wanted, item)) == [] for item in found)


def _metadata(body: Json, key: str) -> Any:
    return body["metadata"].get(key) or {}


def _release(body: Json) -> str | None:
    return _metadata(body, "labels").get("app.kubernetes.io/instance") or None


def _key(body: Json) -> tuple[str, str, str]:
    return body["kind"], body["metadata"].get("namespace", ""), body["metadata"]["name"]


def _title(body: Json) -> str:
    return f"{body['kind']} {body['metadata']['name']}"
