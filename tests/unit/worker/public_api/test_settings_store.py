"""The status of Setting objects."""

from gpustack_delivery.api_types.resources import SECRETS, Json
from gpustack_delivery.decisions import settings
from gpustack_delivery.worker.public_api.settings_store import Edit, SettingsStore
from tests.unit.emulated_kube import EmulatedKube
from tests.unit.fakes import secret_data
from tests.unit.worker.harness import NAMESPACE, ControllerHarness, set_setting


def objects(store: SettingsStore, values: dict[str, str]) -> dict[str, Json]:
    """Return the Settings for a Secret with these values."""
    secret = {"metadata": {"resourceVersion": "1"}, "data": secret_data(values)}
    return store.objects(store.state(secret, "1"))


def test_a_status_has_the_effective_value_and_explains_a_bad_one() -> None:
    store = SettingsStore(EmulatedKube(), "gpustack-system", {})
    bad = settings.LOW_WATERMARK.name
    odd = settings.DOWNLOAD_BANDWIDTH.name
    shown = objects(store, {bad: "60%", odd: "100"})
    assert shown[bad]["spec"] == {"value": "60%"}
    assert shown[bad]["status"]["value"] == "70"
    assert "the last valid value stays in force" in shown[bad]["status"]["message"]
    assert shown[odd]["status"]["value"] == "100"
    assert "would be 100 bytes per second" in shown[odd]["status"]["message"]
    assert "message" not in shown[settings.PEER_SYNC.name]["status"]


def test_a_reset_annotation_does_not_excuse_a_later_loss_of_the_setting() -> None:
    kube = EmulatedKube()
    name = settings.CA_BUNDLE.name
    with ControllerHarness(kube) as run:
        set_setting(kube, settings.CA_BUNDLE, "hub-ca")
        run.settle()
        SettingsStore(kube, NAMESPACE, {}).edit(Edit(name, None), kube)
        run.settle()
        assert not run.settings.values()[name]
        assert not kube.all(SECRETS)[0]["metadata"].get("annotations")
        set_setting(kube, settings.CA_BUNDLE, "hub-ca")
        set_setting(kube, settings.PEER_SYNC, "true")
        run.settle()
        assert run.settings.values()[name] == "hub-ca"
        assert run.settings.lost_count == 1


def test_a_misspelled_seed_is_reported_on_the_closest_setting_until_it_is_stored() -> None:
    seeds = {"GPUSTACK_MODEL_STORE_HIGH_WATERMARKS": "85"}
    store = SettingsStore(EmulatedKube(), "gpustack-system", seeds)
    meant = settings.HIGH_WATERMARK.name
    assert objects(store, {})[meant]["status"] == {
        "value": "80",
        "description": settings.HIGH_WATERMARK.description,
        "message": "the worker's variable GPUSTACK_MODEL_STORE_HIGH_WATERMARKS is ignored: "
        "use GPUSTACK_MODEL_STORE_HIGH_WATERMARK",
    }
    assert "message" not in objects(store, {meant: "85"})[meant]["status"]
