"""Hub clients: which hub each kind of source gets, and which configurations are refused."""

import pytest

from gpustack_delivery.api_types.manifest import ManifestEntry
from gpustack_delivery.api_types.node_store import SourceAccess
from gpustack_delivery.api_types.sources import SourceKind
from gpustack_delivery.errors import ConfigurationError
from gpustack_delivery.host.linux import SystemClock
from gpustack_delivery.node.source_connections import SourceConnector


@pytest.fixture
def factory() -> SourceConnector:
    """Return a factory of real hub clients."""
    return SourceConnector(SystemClock())


def test_each_kind_of_source_has_its_hub(factory: SourceConnector) -> None:
    """A ModelScope artifact on a node without that endpoint is a configuration error."""
    client = factory(SourceAccess("https://hub.example", "https://scope.example"), "")
    assert (
        client.client(SourceKind.HUGGING_FACE)
        .file_url("o/n", "c", ManifestEntry("a b", 1, ""))
        .startswith("https://hub.example/o/n/resolve/c/a%20b")
    )
    assert (
        client.client(SourceKind.MODEL_SCOPE)
        .file_url("o/n", "c", ManifestEntry("a", 1, ""))
        .startswith("https://scope.example/")
    )
    client.close()
    bare = factory(SourceAccess("https://hub.example"), "")
    with pytest.raises(ConfigurationError, match="ModelScope endpoint"):
        bare.client(SourceKind.MODEL_SCOPE)
    bare.close()


@pytest.mark.parametrize(
    ("access", "bundle"),
    [
        (SourceAccess("https://hub.example", https_proxy="socks5://proxy:1"), ""),
        (SourceAccess("https://hub.example"), "no certificate in here"),
    ],
)
def test_an_invalid_hub_configuration_is_refused_when_it_is_applied(
    factory: SourceConnector, access: SourceAccess, bundle: str
) -> None:
    """Creating a hub client with a SOCKS proxy or a bad CA bundle raises `ConfigurationError`."""
    with pytest.raises(ConfigurationError):
        factory(access, bundle)
