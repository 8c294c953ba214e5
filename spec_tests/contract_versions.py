"""The later versions of the contract that a manifest may declare, and the rules that they replace.

The rules themselves follow one commit of gpustack-operator, `report.links.REVISION`.
"""

from collections.abc import Mapping
from typing import Final

_ACCELERATOR_TYPES: Final = "placement names AcceleratorTypes, and no longer InstanceTypes"

LATER_VERSIONS: Final[Mapping[str, Mapping[str, str]]] = {
    "v0.13.0": {
        "MP-PLC-01": _ACCELERATOR_TYPES,
        "MP-PLC-03": "the targets derive from AcceleratorTypes, and a role without one adds none",
        "MP-PLC-04": _ACCELERATOR_TYPES,
        "OP-SET-02": "a GPUSTACK_ variable overwrites the stored Setting at every start",
    },
}
"""For each release of gpustack-operator, what it says in place of a rule.

Where it changes only a part of a rule, the test of that part has the marker `replaced`.
"""


def replaced_rules(version: str) -> Mapping[str, str]:
    """Return the rules that do not apply under a version, with the reasons; none for ""."""
    return {
        rule: in_later_contract(version, instead)
        for rule, instead in LATER_VERSIONS.get(version, {}).items()
    }


def in_later_contract(version: str, instead: str) -> str:
    """Return the reason for leaving out a test that a later version contradicts."""
    return f"in the contract {version}, {instead}"
