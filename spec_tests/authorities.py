"""Private certificate authorities for a hub."""

from emulator.certificates import Authority
from spec_tests import contract
from spec_tests.scenario import World


def trust(world: World, authority: Authority) -> str:
    """Store a CA certificate in a ConfigMap, and return its name."""
    name = world.own("hub-ca")
    world.api.create(
        {
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": {"name": name, "namespace": contract.OPERATOR_NAMESPACE},
            "data": {"ca.crt": authority.certificate_pem},
        }
    )
    return name
