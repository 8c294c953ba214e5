"""The Settings' names, and how they are read from their Secret and from environment variables."""

from __future__ import annotations

import base64

from gpustack_delivery.vocabulary.settings import (
    DOWNLOAD_CONCURRENCY,
    HIGH_WATERMARK,
    NO_PROXY,
    SETTINGS,
    read_secret,
    read_unknown_seeds,
)


def test_names_are_distinct() -> None:
    assert len({setting.name for setting in SETTINGS}) == len(SETTINGS)


def test_known_keys_of_the_secret_are_decoded_and_trimmed() -> None:
    data = {
        HIGH_WATERMARK.name: base64.b64encode(b" 85\n").decode(),
        "something-else": "eA==",
    }
    assert read_secret({"data": data}) == {HIGH_WATERMARK.name: "85"}
    assert read_secret({"data": None}) == {}
    assert read_secret(None) == {}


def test_garbage_reads_as_a_value_no_check_accepts() -> None:
    """Invalid UTF-8 and invalid base64 become replacement characters."""
    data = {
        NO_PROXY.name: base64.b64encode(b"a\xff").decode(),
        DOWNLOAD_CONCURRENCY.name: "!",
    }
    assert read_secret({"data": data}) == {
        NO_PROXY.name: "a\ufffd",
        DOWNLOAD_CONCURRENCY.name: "\ufffd",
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
        HIGH_WATERMARK.seed_variable,
    }
    found = read_unknown_seeds(near | others | {"GPUSTACK_DEBUG"})
    assert found == dict.fromkeys(near, HIGH_WATERMARK) | {"GPUSTACK_DEBUG": None}
