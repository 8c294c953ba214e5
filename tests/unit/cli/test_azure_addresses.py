"""The addresses of Azure Blob Storage that people paste, in a command and in an artifact."""

import json

import pytest

from gpustack_delivery.cli.source_urls import read_source_url
from gpustack_delivery.decisions.admission import validate_artifact
from gpustack_delivery.decisions.endpoints import read_endpoints
from gpustack_delivery.errors import ConfigurationError

ACCOUNT = "https://acme.blob.core.windows.net"
MEMBER = {"account": "acme", "container": "models", "prefix": "a b/v1"}
ADDRESSES = (
    f"{ACCOUNT}/models/a%20b/v1",
    f"{ACCOUNT}/models/a b/v1/*",
    "https://acme.dfs.core.windows.net/models/a%20b%2Fv1/",
    "abfss://models@acme.dfs.core.windows.net/a b/v1",
    "azure://acme.blob.core.windows.net/models/a b/v1",
    "wasbs://models@acme.blob.core.windows.net/a b/v1",
    "https://portal.azure.com/#view/Microsoft_Azure_Storage/ContainerMenuBlade/~/overview/"
    "storageAccountId/%2Fproviders%2FMicrosoft.Storage%2FstorageAccounts%2Facme/path/"
    "models%2Fa%20b%2Fv1/etag/%220x1%22",
)


@pytest.mark.parametrize("address", [*ADDRESSES, "az://models/a b/v1"])
def test_a_command_takes_the_address_as_it_is(address: str) -> None:
    found = read_source_url(address, "", {"AZURE_STORAGE_ACCOUNT": "acme"})
    assert found is not None
    assert found.source.repository == "acme/models/a b/v1"
    assert found.access.azure_accounts == ACCOUNT
    assert not found.assumed_name


@pytest.mark.parametrize(
    ("address", "environment", "said"),
    [
        (f"{ACCOUNT}/models/v1?sp=rl&sig=dummy", {}, f"'{ACCOUNT}/models/v1', and put the SAS"),
        (f"{ACCOUNT}/models/v1sp=rl&sig=dummy", {}, f"'{ACCOUNT}/models/v1', and put the SAS"),
        ("az://models/v1", {}, "set AZURE_STORAGE_ACCOUNT"),
        ("az://models/v1", {"AZURE_STORAGE_ACCOUNT": "host.example/"}, "name alone"),
        (ACCOUNT, {}, "must be a container's name"),
    ],
)
def test_a_command_says_how_to_correct_an_address(
    address: str, environment: dict[str, str], said: str
) -> None:
    with pytest.raises(ConfigurationError, match=said) as caught:
        read_source_url(address, "", environment)
    assert "dummy" not in str(caught.value)


@pytest.mark.parametrize("joint", ["?", "", "/", "&"])  # the portal shows a SAS without its ?
@pytest.mark.parametrize("address", ADDRESSES)
def test_a_denial_gives_the_member_to_write_and_never_the_sas(address: str, joint: str) -> None:
    pasted = f"{address}{joint}sp=rl&sig=dummy"
    for source in (
        {"huggingFace": {"repository": pasted, "revision": "main"}},
        {"s3": {"endpoint": "lake", "bucket": pasted}},
        *({"azureBlob": MEMBER | {field: pasted}} for field in MEMBER),
    ):
        (denial,) = validate_artifact({"source": source}, image_volumes=True)
        assert f"azureBlob: {json.dumps(MEMBER)}, and put the SAS into" in denial.message
        assert "dummy" not in denial.message
    assert not validate_artifact({"source": {"azureBlob": MEMBER}}, image_volumes=True)


@pytest.mark.parametrize(("field", "value"), [("prefix", "v1"), ("checksums", "az://own/sums")])
def test_a_sas_cannot_be_stored_in_an_artifact(field: str, value: str) -> None:
    member = MEMBER | {field: f"{value}?sp=r&sig=dummy"}
    (denial,) = validate_artifact({"source": {"azureBlob": member}}, image_volumes=True)
    assert denial.field == f"spec.source.azureBlob.{field}"
    assert "dummy" not in denial.message


def test_a_checksum_files_url_gets_its_correction() -> None:
    member = MEMBER | {"checksums": f"{ACCOUNT}/own/a%20b/sums?sp=r&sig=dummy"}
    (denial,) = validate_artifact({"source": {"azureBlob": member}}, image_volumes=True)
    assert denial.message.endswith("; perhaps az://own/a b/sums")


def test_data_lakes_host_is_corrected_in_the_setting() -> None:
    """It has another API for listings and errors, so every artifact would report an outage."""
    with pytest.raises(ValueError, match=f"must be the account's Blob service, {ACCOUNT}$"):
        read_endpoints("https://acme.dfs.core.windows.net/", {})
