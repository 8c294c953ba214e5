"""The GitOps page's objects for Flux and Argo CD avoid what stops or misleads those tools."""

import re
import subprocess

import pytest
import yaml

from tests.chart.charts import CHART, NAMESPACE, RELEASE, REPOSITORY, VALUES, ours
from tests.clients import helm
from tests.repository.test_recipes import examples, page


def test_argo_cd_retries_without_limit_and_with_the_newest_commit() -> None:
    """The manual's Argo CD Application retries forever, and picks up new commits meanwhile.

    With a limit, Argo CD could give up on a commit before the worker has started.
    """
    _, models = examples("gitops", "kind: Application")
    retry = models["spec"]["syncPolicy"]["retry"]
    assert retry["limit"] < 0
    assert retry["refresh"] is True


def test_flux_keeps_the_namespace_for_the_post_delete_job() -> None:
    """The manual's Flux example never prunes the namespace, which the uninstall Job still needs."""
    (namespace,) = examples("gitops", "kind: Namespace")
    (release,) = examples("gitops", "kind: HelmRelease")
    assert namespace["metadata"]["name"] == release["metadata"]["namespace"]
    assert namespace["metadata"]["annotations"]["kustomize.toolkit.fluxcd.io/prune"] == "disabled"


def test_both_tools_install_the_worker_that_a_role_is_granted_to() -> None:
    """The Flux and Argo CD examples create the ServiceAccount that the manual's RoleBinding names.

    Both tools name the release after their object, but Flux prefixes a `targetNamespace`.
    """
    (flux,) = examples("gitops", "kind: HelmRelease")
    argo, _ = examples("gitops", "kind: Application")
    (binding,) = (one for one in examples("short-lived-logins") if one["kind"] == "RoleBinding")
    (subject,) = binding["subjects"]
    assert "targetNamespace" not in flux["spec"]
    assert flux["metadata"]["namespace"] == subject["namespace"]
    assert argo["spec"]["destination"]["namespace"] == subject["namespace"]
    for tool, values in (
        (flux, flux["spec"]["values"]),
        (argo, argo["spec"]["source"]["helm"]["valuesObject"]),
    ):
        assert f"ServiceAccount {subject['name']}" in ours(values, release=tool["metadata"]["name"])


def test_git_holds_no_field_that_the_worker_writes() -> None:
    """The chart has no caBundle, and the example Secret no data: GitOps tools would reset them."""
    (secret,) = (one for one in examples("short-lived-logins") if one["kind"] == "Secret")
    assert secret.keys().isdisjoint({"data", "stringData"})
    for body in ours(VALUES["volumes completed"]).values():
        places = [body.get("spec", {}), *(one["clientConfig"] for one in body.get("webhooks", ()))]
        assert not any("caBundle" in place for place in places)


@pytest.mark.needs("helm-4")
def test_the_page_deletes_every_hook_that_argo_cd_may_leave() -> None:
    """The GitOps page's `kubectl delete` command covers every Helm hook of the chart.

    A leftover hook would keep the right to patch every artifact.
    """
    command = [helm("4"), "template", RELEASE, str(CHART), "-n", NAMESPACE]
    command.append(f"--set=image.repository={REPOSITORY},networkPolicy.allowAll=true")
    rendered = subprocess.check_output(command, text=True)  # noqa: S603 - helm and our own chart
    hooks = {
        (body["kind"].lower(), body["metadata"]["name"])
        for body in yaml.safe_load_all(rendered)
        if body and "helm.sh/hook" in body["metadata"].get("annotations", {})
    }
    ((kinds, name),) = re.findall(rf"kubectl delete (\S+) (\S+) -n {NAMESPACE}", page("gitops"))
    assert {(kind, name) for kind in kinds.split(",")} == hooks
