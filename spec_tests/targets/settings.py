"""Prepares an emulated cluster before its worker starts."""

import base64
from collections.abc import Sequence
from typing import Any

from spec_tests import contract


def withdraw(cluster: Any, reviews: Sequence[str]) -> None:
    """Stop serving these resources of authentication.k8s.io, as an older Kubernetes would."""
    for plural in reviews:
        cluster.api.withdraw("authentication.k8s.io", plural)


def point_at_hub(cluster: Any, url: str) -> None:
    """Create the Settings Secret with the emulated hub's URL, before a worker starts."""
    cluster.client.create(
        {
            "apiVersion": "v1",
            "kind": "Secret",
            "metadata": {
                "name": contract.SETTINGS_SECRET,
                "namespace": contract.OPERATOR_NAMESPACE,
            },
            "data": {contract.HUB_ENDPOINT_SETTING: base64.b64encode(url.encode()).decode()},
        }
    )
