"""Admission plugins: webhooks, ValidatingAdmissionPolicies and NodeRestriction."""

from emulator.admission.chain import AdmissionChain
from emulator.admission.policies import Policies
from emulator.admission.restriction import NodeRestriction
from emulator.admission.webhooks import Webhooks

__all__ = ["AdmissionChain", "NodeRestriction", "Policies", "Webhooks"]
