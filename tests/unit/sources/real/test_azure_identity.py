"""A Pod gets a model from Azurite with nothing but the manual's ServiceAccount."""

import json
from pathlib import Path
from urllib.parse import parse_qs

import pytest

from gpustack_delivery.api_types.sources import roles
from gpustack_delivery.api_types.sources.expiry import claims_of
from gpustack_delivery.decisions.settings import AZURE_ACCOUNTS, CA_BUNDLE
from gpustack_delivery.redaction import Token
from tests.azurite import access_token, azurite
from tests.repository.test_recipes import examples
from tests.unit.installed.installation import API, NAMESPACE
from tests.unit.origin import Origin
from tests.unit.sources.real.tenants import FILES, tenants_with
from tests.unit.worker.token_services.record import CLIENT, TENANT

AUDIENCE = "api://AzureADTokenExchange"


@pytest.mark.needs("azurite")
def test_a_service_account_needs_no_stored_key(tmp_path):
    token = access_token()

    def entra(_seen, wire):
        wire.respond(200, json.dumps({"access_token": token, "expires_in": 3599}).encode())

    with azurite(tmp_path, tls=True) as server, Origin(entra) as login, tenants_with({}) as tenants:
        server.publish("models", "", FILES)
        installation = tenants.installation
        create = installation.cluster.client.create
        bundle = {"metadata": {"name": "ca", "namespace": NAMESPACE}}
        bundle["data"] = {"ca.crt": Path(server.ca_file).read_text()}
        create({"apiVersion": "v1", "kind": "ConfigMap", **bundle})
        entry = f"{server.entry} sts={login.url}/{TENANT} audience={AUDIENCE}"
        installation.set_settings({AZURE_ACCOUNTS.name: entry, CA_BUNDLE.name: "ca"})
        account, secret, role, binding, *_ = examples("short-lived-logins")
        secret["metadata"]["annotations"] = {
            roles.SERVICE_ACCOUNT: "models",
            roles.AZURE_ACCOUNT: "acme",
            roles.CLIENT_ID: CLIENT,
        }
        source = {"account": "acme", "container": "models", "secretRef": {"name": "lake-role"}}
        artifact = {"apiVersion": API, "kind": "ModelArtifact"}
        artifact["metadata"] = {"name": "lake-role", "namespace": "team-a"}
        artifact["spec"] = {"source": {"azureBlob": source}}
        for body in (account, secret, role, binding, artifact):
            create(body)
        installation.resolved("lake-role", "team-a")
        assert installation.files(tenants.pod("lake-role", "team-a", "node-a")) == FILES
        assert token not in tenants.everything_said()
    claims = claims_of(Token(parse_qs(login.seen[0].body.decode())["client_assertion"][0]))
    assert (claims["sub"], claims["aud"]) == ("system:serviceaccount:team-a:models", [AUDIENCE])
