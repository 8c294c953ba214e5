"""Reads Helm's record of a release, which says what an installation consists of."""

import base64
import gzip
import json
from dataclasses import dataclass
from typing import Final

import yaml

from gpustack_delivery.api_types.resources import SECRETS, Json
from gpustack_delivery.kube.objects import list_all
from gpustack_delivery.ports import Kube

DEPLOYED: Final = "deployed"


@dataclass(frozen=True, slots=True)
class HelmRecord:
    """A release's last deployed revision, or its newest one if none was deployed.

    `newest_status` is always the status of the newest revision, which may have failed.
    `server_side` says whether Helm used server-side apply.
    """

    revision: int
    objects: tuple[Json, ...]
    newest_status: str
    server_side: bool


def read_record(kube: Kube, release: str, namespace: str) -> HelmRecord | None:
    """Read a release from Helm's Secrets, or return None if there are none.

    There are none if the chart was applied as rendered YAML, as Argo CD does, or if Helm uses
    another storage driver.
    """
    found = list_all(kube, SECRETS, namespace, label_selector=f"owner=helm,name={release}")
    revisions = {int(one["metadata"]["labels"]["version"]): one for one in found}
    if not revisions:
        return None
    statuses = {number: one["metadata"]["labels"]["status"] for number, one in revisions.items()}
    chosen = max(revisions, key=lambda number: (statuses[number] == DEPLOYED, number))
    packed = base64.b64decode(base64.b64decode(revisions[chosen]["data"]["release"]))
    body = json.loads(gzip.decompress(packed))
    objects = tuple(filter(None, yaml.safe_load_all(body.get("manifest", ""))))
    return HelmRecord(chosen, objects, statuses[max(revisions)], body.get("apply_method") == "ssa")
