"""The worker learns its own name, or does not start."""

from __future__ import annotations

import pytest

from gpustack_delivery.errors import ConfigurationFault, Forbidden
from gpustack_delivery.redaction import Token
from gpustack_delivery.worker.identity import learn_identity
from tests.unit.emulated_kube import EmulatedKube


@pytest.mark.parametrize("answer", [{"status": {}}, {"status": None}, Forbidden("no", code=403)])
def test_with_neither_it_does_not_start(answer: dict[str, object] | Forbidden) -> None:
    """A refused or forbidden review is no identity, and nor is a missing token."""
    kube = EmulatedKube()
    kube.reviews["tokenreviews"] = answer
    for token in (Token("own"), None):
        with pytest.raises(ConfigurationFault, match="who this worker is") as fault:
            learn_identity(kube, lambda token=token: token)  # type: ignore[misc]
        assert "own'" not in str(fault.value)
