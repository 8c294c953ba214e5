"""Finds the Pods with a model volume that cannot start, have a damaged model, or cannot terminate.

Pods are selected by their symptom, so each one is reported even if its cause is unknown. If the
node, the artifact or the Pod's own mounts show a cause, the finding names it. Otherwise it quotes
Kubernetes. Pods with the same diagnosis share one finding.

A cause in the installation is a problem, and so is access that a Pod had and has lost. Anything
else that the Pod's owner must correct is a warning. A Pod that is making progress is `ok`.
"""

from collections.abc import Iterator, Sequence

from gpustack_delivery.api_types.resources import PODS, Json
from gpustack_delivery.cli.doctor.finding import NoticeError, ProblemError, named
from gpustack_delivery.cli.doctor.objects import ClusterObjects, full_name
from gpustack_delivery.cli.doctor.pods.diagnosis import Diagnosis, Step
from gpustack_delivery.cli.doctor.pods.judge import Judge
from gpustack_delivery.cli.doctor.pods.uncreated import Uncreated
from gpustack_delivery.cli.doctor.workloads import restart_commands
from gpustack_delivery.cli.shell import Command, command
from gpustack_delivery.decisions.messages import count
from gpustack_delivery.decisions.pods.status import has_ended
from gpustack_delivery.decisions.pods.volumes import used_model_volumes
from gpustack_delivery.kube.objects import list_all


def check_pods(objects: ClusterObjects, now: float) -> Iterator[ProblemError | str]:
    """Yield a result for each diagnosis, the worst first, or else how many Pods use models."""
    judge = Judge(objects, now)
    uncreated = Uncreated(objects, now)
    groups: dict[Diagnosis, list[Json]] = {}
    total = 0
    for pod in list_all(objects.kube, PODS):
        uncreated.saw(pod)
        if any(used_model_volumes(pod)) and not has_ended(pod):
            total += 1
        for diagnosis in dict.fromkeys(judge.diagnose(pod)):
            groups.setdefault(diagnosis, []).append(pod)
    for diagnosis in sorted(groups, key=lambda one: (not one.ours, not one.remedy)):
        yield _line(objects, diagnosis, groups[diagnosis])
    refused = list(uncreated.check())
    yield from refused
    if not (groups or refused):
        yield f"{total} with model volumes, and all have them"


def _line(
    objects: ClusterObjects, diagnosis: Diagnosis, pods: Sequence[Json]
) -> ProblemError | str:
    if diagnosis.ours:
        names = [f"{full_name(pod)} on {pod['spec'].get('nodeName')}" for pod in pods]
    else:
        names = [full_name(pod) for pod in pods]
    message = f"{count(len(pods), 'Pod')} {diagnosis.verb} ({named(names)}): {diagnosis.why}"
    if not diagnosis.remedy:
        return message
    kind = ProblemError if diagnosis.ours else NoticeError
    return kind(message, diagnosis.remedy, *_commands(objects, diagnosis.step, pods[0]))


def _commands(objects: ClusterObjects, step: Step, pod: Json) -> Sequence[Command]:
    """Return the commands to suggest with a remedy.

    They name at most one Pod of the group, so that pasting them never deletes all replicas.
    """
    namespace = pod["metadata"]["namespace"]
    name = pod["metadata"]["name"]
    match step:
        case Step.DESCRIBE:
            return [command("kubectl describe pod -n {} {}", namespace, name)]
        case Step.ASK_NODE:
            return objects.ask_node(pod["spec"]["nodeName"])
        case Step.DELETE:
            return [command("kubectl delete pod -n {} {}", namespace, name)]
        case Step.RESTART:
            return restart_commands(objects)
        case Step.NONE:
            return []
