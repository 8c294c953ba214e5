"""The worker does not start without knowing its own username."""

import pytest

from gpustack_delivery.errors import ConfigurationError, ForbiddenError
from gpustack_delivery.redaction import Token
from gpustack_delivery.worker.identity import discover_username
from tests.unit.emulated_kube import EmulatedKube


@pytest.mark.parametrize(
    "response", [{"status": {}}, {"status": None}, ForbiddenError("no", code=403)]
)
def test_a_missing_username_is_a_configuration_fault(
    response: dict[str, object] | ForbiddenError,
) -> None:
    """`discover_username` fails if the TokenReview is empty or forbidden, or there is no token."""
    kube = EmulatedKube()
    kube.reviews["tokenreviews"] = response
    for token in (Token("own"), None):
        with pytest.raises(ConfigurationError, match="who this worker is") as error:
            discover_username(kube, lambda token=token: token)  # type: ignore[misc]
        assert "own'" not in str(error.value)
