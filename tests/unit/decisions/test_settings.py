"""Validation and parsing of Settings, and the precedence of stored value, seed and default."""

import base64

import pytest

from gpustack_delivery.decisions import settings
from gpustack_delivery.decisions.setting_parsers import parse_bandwidth, parse_no_proxy
from gpustack_delivery.decisions.settings import (
    check,
    check_seeds,
    edit_problem,
    effective,
    implausible_values,
)
from gpustack_delivery.errors import ConfigurationError


def test_defaults_pass_their_checks() -> None:
    assert check(effective({}, {})) == {}


def test_a_stored_value_overrides_the_seed_and_the_seed_the_default() -> None:
    high = settings.HIGH_WATERMARK
    low = settings.LOW_WATERMARK
    environment = {high.seed_variable: "90\r\n", low.seed_variable: ""}
    values = effective({high.name: "85"}, environment)
    assert values[high.name] == "85"
    assert effective({}, environment)[high.name] == "90"
    assert values[low.name] == "70"


@pytest.mark.parametrize(
    ("setting", "good", "bad"),
    [
        (settings.DELIVERY_MODE, ["Engine", "Node"], ["node", ""]),
        (
            settings.HUGGING_FACE_ENDPOINT,
            ["http://mirror:8080/hf", "https://[::1]:1"],
            [
                "",
                "ftp://h",
                "huggingface.co",
                "https://",
                "https://h:port",
                "https://[::1",
                "https://user:secret@h",
                "https://h?a=b",
                "https://h#a",
                "https://h/#",
                "https://h/?",
                "https://h h",
                "https://h\n",
                "https://h\\h",
                "https://h:0",
                "https://" + "h" * 2048,
            ],
        ),
        (settings.MODEL_SCOPE_ENDPOINT, ["https://www.modelscope.cn"], ["", "www.modelscope.cn"]),
        (settings.HTTPS_PROXY, ["", "http://proxy:3128"], ["socks5://p", "http://u:p@proxy"]),
        (settings.NO_PROXY, ["", "localhost,.corp,10.0.0.0/8"], ["a\x00b", "a\ufffd"]),
        (settings.CA_BUNDLE, ["", "corp-ca"], ["Corp", "a..b", "-a", "a" * 254]),
        (settings.REVALIDATE_INTERVAL, ["1m", "24h", "90s"], ["59s", "", "daily", "-1h"]),
        (settings.REFUSED_SOURCE, ["Revoke", "Keep"], ["keep", "", "true"]),
        (settings.HIGH_WATERMARK, ["71", "95"], ["96", "1", "80%", "8e1", "٨٠", "70"]),
        (settings.LOW_WATERMARK, ["1", "79"], ["0", "95", "-1", "", "80"]),
        (settings.DOWNLOAD_CONCURRENCY, ["1", "64"], ["0", "65", "0x8", "1000"]),
        (
            settings.DOWNLOAD_BANDWIDTH,
            ["0", "200Mi", "1e6", "0.1Gi"],
            ["-1", "1500m", "fast", "9e20", "99Ei"],
        ),
        (settings.PEER_SYNC, ["true", "false"], ["yes", "True", ""]),
        (settings.WARMUP_IMAGE, ["busybox:1"], ["", "a b", "a\tb"]),
    ],
    ids=lambda value: value.name if isinstance(value, settings.Setting) else "",
)
def test_each_setting_accepts_only_its_documented_values(
    setting: settings.Setting, good: list[str], bad: list[str]
) -> None:
    for value in good:
        assert check(effective({setting.name: value}, {})) == {}, value
    for value in bad:
        problems = check(effective({setting.name: value}, {}))
        assert len(problems) == 1, value
        assert "must" in next(iter(problems.values()))
        assert value == "" or "secret" not in str(problems)


@pytest.mark.parametrize(
    ("setting", "wrong", "expected"),
    [
        (settings.DOWNLOAD_BANDWIDTH, ["100"], "would be 100 bytes per second: write 100Mi"),
        (settings.DOWNLOAD_BANDWIDTH, ["1e2", "1000", "1000m", "10k"], "bytes per second: write"),
        (settings.NO_PROXY, ["a,10.0.0.0/33"], "no host can match, number 2"),
        (
            settings.NO_PROXY,
            ["<local>", "*corp.example", "192.168.", "10.", "a:x"],
            "network such as",
        ),
        (settings.NO_PROXY, ["a;b", '"a"', "https://a/", "10.0.*"], "separate the entries by"),
        (settings.WARMUP_IMAGE, ["docker://python", "https://r/x", "r/X", "python:"], "such as"),
        (
            settings.HUGGING_FACE_ENDPOINT,
            ["https://hf.co/demo/model", "http://huggingface.co", "https://www.huggingface.co"],
            "the hub's base URL, as in https://huggingface.co",
        ),
        (
            settings.HUGGING_FACE_ENDPOINT,
            ["https://a.example/hf/api/models", "https://a.example/hf/api/models/demo/model"],
            "the hub's base URL, as in https://a.example/hf",
        ),
        (settings.HUGGING_FACE_ENDPOINT, ["https://modelscope.cn"], "not another hub"),
        (settings.MODEL_SCOPE_ENDPOINT, ["https://hf.co", "https://huggingface.co"], "another hub"),
        (settings.MODEL_SCOPE_ENDPOINT, ["https://modelscope.ai/models"], "www.modelscope.ai"),
        (settings.HUGGING_FACE_ENDPOINT, ["https://a.example,https://b.example"], "one URL"),
        (
            settings.HUGGING_FACE_ENDPOINT,
            ["https://a.example/hf/demo/model/tree/main", "https://a.example/hf/{repository}"],
            "the hub's base URL, as in https://a.example/hf",
        ),
        (settings.HUGGING_FACE_ENDPOINT, ["https://a..example", "https://-a"], "one URL"),
        (settings.HTTPS_PROXY, ["http://http://proxy:3128", "http://a;b"], "one URL"),
        (settings.HTTPS_PROXY, ["http://wpad/proxy.pac", "http://proxy:1?a"], "the proxy alone"),
    ],
)
def test_implausible_values_are_rejected_and_apply_if_stored_unless_they_protect(
    setting: settings.Setting, wrong: list[str], expected: str
) -> None:
    for value in wrong:
        values = effective({setting.name: value}, {})
        if setting.group is settings.Group.PROTECTION:
            assert expected in check(values)[setting.name]
        else:
            assert check(values) == {}, value
            assert expected in implausible_values(values)[setting.name]
        assert expected in edit_problem({}, {}, setting.name, value)
        assert edit_problem({setting.name: value}, {}, setting.name, None) is None
        assert edit_problem({setting.name: value}, {}, settings.PEER_SYNC.name, "false") is None
    assert implausible_values(effective({}, {})) == {}


def test_watermarks_are_validated_together() -> None:
    """The low one must be below the high one, even if each is within its range."""
    values = effective({settings.HIGH_WATERMARK.name: "60"}, {})
    assert check(values) == {
        settings.HIGH_WATERMARK.name: "must be above model-store-low-watermark"
    }


def test_a_bandwidth_is_parsed_to_bytes_per_second() -> None:
    assert parse_bandwidth("200Mi") == 200 * 2**20


def test_no_proxy_is_normalized() -> None:
    """The nodes get the hosts with commas, also if spaces or lines separate them."""
    assert (
        parse_no_proxy("Localhost, 10.0.0.7/24\n.example.\r\n") == "localhost,10.0.0.0/24,.example"
    )


def test_an_invalid_seed_is_reported_with_its_variable_and_setting() -> None:
    check_seeds({})
    with pytest.raises(ConfigurationError) as error:
        check_seeds({settings.DOWNLOAD_CONCURRENCY.seed_variable: "many"})
    assert str(error.value) == (
        "GPUSTACK_MODEL_STORE_DOWNLOAD_CONCURRENCY (the seed of the Setting "
        "model-store-download-concurrency) must be a whole number from 1 to 64"
    )


def test_the_revalidation_interval_is_parsed_to_seconds() -> None:
    name = settings.REVALIDATE_INTERVAL.name
    assert settings.REVALIDATE_INTERVAL.value({name: "90m"}) == 5400


def test_names_are_distinct() -> None:
    assert len({setting.name for setting in settings.SETTINGS}) == len(settings.SETTINGS)


def test_known_keys_of_the_secret_are_decoded_and_trimmed() -> None:
    data = {
        settings.HIGH_WATERMARK.name: base64.b64encode(b" 85\n").decode(),
        "something-else": "eA==",
    }
    assert settings.read_secret({"data": data}) == {settings.HIGH_WATERMARK.name: "85"}
    assert settings.read_secret({"data": None}) == {}
    assert settings.read_secret(None) == {}


def test_a_value_from_a_file_may_have_a_byte_order_mark() -> None:
    """Otherwise the first host of this list would be reached through the proxy."""
    saved = base64.b64encode("hub.example,10.0.0.0/8\r\n".encode("utf-8-sig")).decode()
    stored = settings.read_secret({"data": {settings.NO_PROXY.name: saved}})
    assert stored == {settings.NO_PROXY.name: "hub.example,10.0.0.0/8"}


def test_garbage_reads_as_a_value_no_check_accepts() -> None:
    """Invalid UTF-8 and invalid base64 become replacement characters."""
    data = {
        settings.NO_PROXY.name: base64.b64encode(b"a\xff").decode(),
        settings.DOWNLOAD_CONCURRENCY.name: "!",
    }
    assert settings.read_secret({"data": data}) == {
        settings.NO_PROXY.name: "a\ufffd",
        settings.DOWNLOAD_CONCURRENCY.name: "\ufffd",
    }


def test_a_misspelled_seed_maps_to_the_nearest_setting() -> None:
    near = {
        "GPUSTACK_HIGH_WATERMARK",
        "GPUSTACK_MODEL_STORE_HIGH_WATERMARKS",
        "MODEL_STORE_HIGH_WATERMARK",
        "model-store-high-watermark",
    }
    others = {
        "GPUSTACK_DELIVERY_WORKER_PORT",
        "GPUSTACK_DELIVERY_WORKER_PORT_443_TCP_ADDR",
        "GPUSTACK_DELIVERY_WORKER_SERVICE_HOST",
        "GPUSTACK_DELIVERY_WORKER_SERVICE_PORT_WEBHOOK",
        "HTTPS_PROXY",
        settings.HIGH_WATERMARK.seed_variable,
    }
    found = settings.read_unknown_seeds(near | others | {"GPUSTACK_DEBUG"})
    assert found == dict.fromkeys(near, settings.HIGH_WATERMARK) | {"GPUSTACK_DEBUG": None}


@pytest.mark.parametrize(
    "variable",
    [
        "GPUSTACK_MODEL_ARTIFACT_SIGNATURES_POLICY",
        "GPUSTAK_MODEL_ARTIFACT_SIGNATURE_POLICY",
        "gpustack_model_artifact_signature_policy",
        "MODEL_ARTIFACT_SIGNATURE_POLICY",
        "GPUSTACK_MODEL_ARTIFACT_HUGGING_FACE_ENDPOINT",
        "GPUSTACK_MODEL_ARTIFACT_OCI_REGISTRY",
        "GPUSTACK_MODEL_ARTIFACT_NOPROXY",
        "GPUSTACK_HF_ENDPOINT",
        "GPUSTACK_MODEL_ARTIFACT_ENDPOINT",
        "GPUSTACK_CA_BUNDLE",
    ],
)
def test_the_misspelled_seed_of_a_protection_stops_the_worker(variable: str) -> None:
    with pytest.raises(ConfigurationError, match=f"{variable} seeds no Setting"):
        settings.check_seeds({variable: "x"})


def test_other_unknown_variables_are_only_reported() -> None:
    unknown = ["GPUSTACK_DEBUG", "GPUSTACK_MODEL_STORE_HIGH_WATERMARKS"]
    foreign = ["HTTPS_PROXY", "GPUSTACK_PROXY_SERVICE_HOST", "OTEL_EXPORTER_OTLP_ENDPOINT"]
    environment = dict.fromkeys([*unknown, *foreign], "1")
    settings.check_seeds(environment)
    assert list(settings.read_unknown_seeds(environment)) == unknown


@pytest.mark.parametrize(
    ("key", "meant"),
    [
        ("model-artifact-hf-endpoint", settings.HUGGING_FACE_ENDPOINT),
        ("model-artifact-ms-endpoint", settings.MODEL_SCOPE_ENDPOINT),
        ("model-artifact-s3-endpoint", settings.S3_ENDPOINTS),
        ("model-artefact-ca-bundel", settings.CA_BUNDLE),
        ("model-artifact-http-proxy", settings.HTTPS_PROXY),
        ("model-store-signature-policy.yaml", settings.SIGNATURE_POLICY),
        ("model-artifact-gcs-endpoint", None),
        ("model-artifact-endpoint", None),
        ("https-proxy", None),
    ],
)
def test_a_misspelled_key_is_matched_without_the_shared_prefix(
    key: str, meant: settings.Setting[str] | None
) -> None:
    assert settings.read_misspelled({"data": {key: ""}}) == ({key: meant.name} if meant else {})


# The Settings of gpustack-operator that we lack. They share our Secret and the form of our seeds.
_OPERATOR_SETTINGS = """
    aws-efa-enabled container-namespace container-registry
    forger-allowed-knowledge-pack-image-prefixes forger-allowed-runner-image-prefixes
    forger-enable-device-aot-artifacts forger-enable-engine-plugin
    forger-max-kernel-workspace-bytes image-pull-policy image-pull-secrets
    instance-access-static-address instance-access-wildcard-dns
    instance-general-resources-overcommit instance-host-path-volume-allowed
    instance-persistent-volume-placement instance-privileged-allowed instance-ssh-server-image
    instance-type-aware-cpu-manufacturer instance-type-derived-from-node
    instance-type-drain-when-no-flavors instance-type-mixed-on-node kv-cache-backend-image
    model-artifact-remote-delivery-policy model-deployment-kv-cache-dtype-owned
    model-deployment-modelexpress-server-image model-deployment-router-image
    model-deployment-router-proxy-image model-deployment-routing-sidecar-image
    model-deployment-tcp-tw-reuse network-isolation-pod-cidrs node-management-manual
    workload-fit-affinity
"""
_OTHER_VARIABLES = """
    GPUSTACK_CONF_DIR GPUSTACK_DATA_DIR GPUSTACK_DELIVERY_BUILD GPUSTACK_MODEL_ARTIFACT_TIMEOUT
    GPUSTACK_MODEL_TRANSFER_DELIVERY_POLICY GPUSTACK_MODEL_TRANSFER_TIMEOUT HTTP_PROXY HTTPS_PROXY
    NO_PROXY no_proxy SSL_CERT_FILE MODEL_MANAGER_CACHE_ROOT MODEL_MANAGER_KUBELET_DIR
"""


def test_names_that_others_use_are_not_taken_for_misspellings() -> None:
    keys = _OPERATOR_SETTINGS.split()
    assert settings.read_misspelled({"data": dict.fromkeys(keys, "")}) == {}
    seeds = [f"GPUSTACK_{key.upper().replace('-', '_')}" for key in keys]
    environment = dict.fromkeys([*seeds, *_OTHER_VARIABLES.split()], "x")
    settings.check_seeds(environment)
    assert not any(settings.read_unknown_seeds(environment).values())
