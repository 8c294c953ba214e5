"""Which Settings stay in force, from the worker's saved copy, when their Secret lacks them.

Such Settings are called *lost*. A *protection* is a Setting that matters for security.
"""

import base64
from itertools import product
from typing import Any

import pytest

from gpustack_delivery.api_types.sources import SourceKind
from gpustack_delivery.decisions import settings
from gpustack_delivery.decisions.kept_settings import (
    PROTECTIONS,
    KeptSettings,
    StoredSettings,
    in_force,
)
from gpustack_delivery.decisions.settings import check, effective

CA = settings.CA_BUNDLE.name
HIGH = settings.HIGH_WATERMARK.name
POLICY = settings.SIGNATURE_POLICY.name
PROXY = settings.HTTPS_PROXY.name
NO_PROXY = settings.NO_PROXY.name
ENDPOINT = settings.HUGGING_FACE_ENDPOINT.name
LOW = settings.LOW_WATERMARK.name
PROXIED = {PROXY: "http://proxy.example", NO_PROXY: ".corp.example"}
BOTH = {CA: "hub-ca", HIGH: "90"}


def after(*secrets, environment=None):
    """Return the worker's backup of the Settings after it has seen these versions of their Secret.

    The backup is serialized after each version, as if the worker had restarted.
    """
    kept = KeptSettings()
    for secret in secrets:
        patch = in_force(secret, kept, environment or {}).kept.to_wire()
        annotations = {key: text for key, text in patch.items() if text is not None}
        kept = KeptSettings.from_wire({"metadata": {"annotations": annotations}})
    return kept


@pytest.mark.parametrize(
    ("later", "lost"),
    [
        ([StoredSettings()], BOTH),
        ([StoredSettings(), StoredSettings("new"), StoredSettings("new")], BOTH),
        ([StoredSettings("new", {CA: "other"})], {HIGH: "90"}),
        ([StoredSettings("uid")], {CA: "hub-ca"}),
        ([StoredSettings("uid", {CA: "not a name"}), StoredSettings("uid")], {CA: "hub-ca"}),
        ([StoredSettings("uid", {CA: ""}), StoredSettings("uid")], {}),
        ([StoredSettings("uid", reset=frozenset({CA})), StoredSettings()], {}),
        ([StoredSettings(), StoredSettings("new", BOTH)], {}),
    ],
)
def test_which_settings_stay_in_force_without_their_secret_or_key(later, lost):
    assert after(StoredSettings("uid", BOTH), *later).lost_values == lost


def test_a_value_that_moves_to_its_seed_is_not_lost():
    """A Setting that moves from the Secret to its environment variable is not reported as lost.

    The Settings' backup still records it, so a later worker notices if the variable is removed too.
    """
    seeds = {settings.CA_BUNDLE.seed_variable: "hub-ca"}
    assert not after(StoredSettings("uid", BOTH), StoredSettings("uid"), environment=seeds).lost
    assert after(StoredSettings(), environment=seeds).protecting == {CA}


@pytest.mark.parametrize(
    ("setting", "loose"),
    [(settings.TRUST_EXPECTED_DIGEST, "true"), (settings.REFUSED_SOURCE, "Keep")],
)
def test_a_strict_value_does_not_fall_back_to_a_loose_seed(setting, loose):
    """A security Setting deleted from the Secret is kept if the environment's value is laxer."""
    seeds = {setting.seed_variable: loose}
    gone = StoredSettings("uid")
    strict = StoredSettings("uid", {setting.name: setting.default})
    assert after(strict, gone, environment=seeds).lost_values == strict.values
    assert not after(strict, gone).lost
    assert not after(StoredSettings("uid", {setting.name: loose}), gone).lost


def test_invalid_settings_are_not_backed_up():
    """More people may read the backup than the Secret, and an invalid value may hold a password."""
    stored = {POLICY: "canary", settings.HTTPS_PROXY.name: "http://me:canary@proxy.example"}
    stored[settings.LOW_WATERMARK.name] = "90"  # above the default high watermark
    assert not after(StoredSettings("uid", stored), StoredSettings()).values


def test_removing_an_invalid_policy_brings_back_the_last_valid_one():
    """Mistyping the signature policy, and then deleting it, does not turn signature checks off."""
    valid = {POLICY: "namespaces: [a]\nsigners: []"}
    mistyped = {POLICY: "namespace: [a]"}
    history = [StoredSettings("uid", one) for one in (valid, mistyped, {})]
    assert after(*history).lost_values == valid


def test_a_saved_placeholder_policy_of_an_earlier_release_is_dropped():
    """If that invalid signature policy were restored from the backup, no artifact would resolve."""
    names = frozenset({POLICY})
    before = KeptSettings({POLICY: "an invalid value"}, "uid", names, names, exists=True)
    later = in_force(StoredSettings("uid"), before, {}).kept
    assert later.values == {}
    assert before.ended(later, {}) == [POLICY]


def test_a_protection_that_a_seed_switches_on_again_is_reported():
    seeds = {settings.CA_BUNDLE.seed_variable: "hub-ca"}
    before = after(StoredSettings("uid", {CA: ""}), environment=seeds)
    assert before.returned(in_force(StoredSettings("uid"), before, seeds).kept) == {
        CA: "worker.env"
    }


@pytest.mark.parametrize(
    ("mistyped", "blocked"),
    [
        ({ENDPOINT: "mirror.example"}, {SourceKind.HUGGING_FACE}),
        ({settings.S3_ENDPOINTS.name: "="}, {SourceKind.S3}),
        ({CA: "not a name"}, set(SourceKind)),
        ({PROXY: "proxy.example"}, set(SourceKind)),
        (PROXIED | {NO_PROXY: "\0"}, set(SourceKind)),
        ({NO_PROXY: "\0"}, set()),
        ({HIGH: "x"}, set()),
    ],
)
def test_an_invalid_protection_does_not_fall_back_to_the_default(mistyped, blocked):
    for copy in (KeptSettings(), after(StoredSettings("uid"))):
        assert in_force(StoredSettings("uid", mistyped), copy, {}).blocked.keys() == blocked


@pytest.mark.parametrize(
    ("later", "lost"),
    [
        ([StoredSettings("uid")], PROXIED),
        ([StoredSettings("uid", {PROXY: PROXIED[PROXY]}), StoredSettings("uid")], PROXIED),
        ([StoredSettings("uid", {NO_PROXY: ".corp.example"}), StoredSettings("uid")], PROXIED),
        ([StoredSettings("uid"), StoredSettings("uid", {PROXY: ""})], {}),
        ([StoredSettings(), StoredSettings("new", reset=frozenset({PROXY}))], {}),
        ([StoredSettings("uid", {PROXY: PROXIED[PROXY]}, frozenset({NO_PROXY}))], {}),
    ],
)
def test_no_proxy_stays_in_force_as_long_as_its_proxy(later, lost):
    """If the proxy Setting stays in force after its removal from the Secret, so does no-proxy.

    Otherwise internal sources would be reached through the proxy.
    """
    assert after(StoredSettings("uid", PROXIED), *later).lost_values == lost


def test_no_proxy_is_dropped_when_a_seeded_proxy_is_switched_off():
    """Blanking the proxy Setting also drops the no-proxy value that was kept from the backup.

    This holds even if the environment names a proxy. Otherwise the alert for a lost Setting would
    go on without any proxy.
    """
    seeds = {settings.HTTPS_PROXY.seed_variable: "http://seed.example"}
    history = [StoredSettings("uid", one) for one in (PROXIED, {}, {PROXY: ""})]
    assert not after(*history, environment=seeds).lost


@pytest.mark.parametrize(
    "off",
    [
        StoredSettings("uid", {PROXY: "", NO_PROXY: "\0"}),
        StoredSettings("uid", {NO_PROXY: "\0"}, frozenset({PROXY})),
    ],
)
def test_the_proxy_can_be_switched_off_while_its_exceptions_are_invalid(off):
    now = in_force(off, after(StoredSettings("uid", PROXIED)), {})
    assert (now.values[PROXY], now.blocked) == ("", {})
    assert now.invalid.keys() == {NO_PROXY}


# For each group of Settings that belong together: the values to try, and seeds.
GROUPS = {
    "watermarks": ({HIGH: ("60", "95"), LOW: ("50", "90", "x")}, {HIGH: "92"}),
    "proxy": (
        {PROXY: ("", "http://a.example", "x"), NO_PROXY: ("", ".a", "\0")},
        {PROXY: "http://seed.example", NO_PROXY: ".seed"},
    ),
    "mirror": ({ENDPOINT: ("https://a.example", "x"), CA: ("ca", "x x")}, {CA: "seed"}),
}


def histories(group):
    """Yield (backup, Secret, environment, `in_force` result) for each state of related Settings."""
    choices, seeded = GROUPS[group]
    keys = [[{}, *({name: text} for text in texts)] for name, texts in choices.items()]
    secrets = [StoredSettings(uid, a | b) for uid, a, b in product("ab", *keys)]
    seeds = {one.seed_variable: seeded[one.name] for one in settings.SETTINGS if one.name in seeded}
    copies = [KeptSettings()]
    for copy in copies:  # grows until no history leads to a new one
        for secret, environment in product(secrets, ({}, seeds)):
            now = in_force(secret, copy, environment)
            yield copy, secret, environment, now
            if now.kept not in copies:
                copies.append(now.kept)


@pytest.mark.slow
@pytest.mark.parametrize("group", GROUPS)
def test_every_reader_decides_as_the_leader_did(group):
    """Whoever reads the backup that the leading worker wrote computes the same Settings.

    This holds after any sequence of edits, and paired Settings, such as the watermarks, stay
    together.
    """
    names = GROUPS[group][0]
    for copy, secret, environment, now in histories(group):
        step = copy, secret, environment
        assert in_force(secret, now.kept, environment) == now, step
        assert int(now.values[LOW]) < int(now.values[HIGH]), step
        before = effective(copy.values, environment)
        if check(before):
            continue  # a new seed has crossed a saved watermark
        unchanged = all(now.values[name] == before[name] for name in names)
        if now.invalid.keys() == {NO_PROXY} and secret.values.get(PROXY, now.values[PROXY]) == "":
            assert (now.values[PROXY], now.values[NO_PROXY]) == ("", before[NO_PROXY]), step
        elif now.invalid and group != "mirror":
            assert unchanged, step
        if not secret.values and group != "watermarks" and now.kept.lost & PROTECTIONS.keys():
            assert unchanged, step


def test_stored_exceptions_that_match_no_host_are_reported_and_leave_the_proxy_on() -> None:
    stored = StoredSettings("uid", PROXIED | {NO_PROXY: ".corp.example,a;b"})
    now = in_force(stored, after(stored), {})
    assert "number 2: separate the entries by commas" in now.implausible[NO_PROXY]
    assert now.values[PROXY] == PROXIED[PROXY]
    assert settings.NO_PROXY.value(now.values) == ".corp.example"


@pytest.mark.parametrize("spelling", ["{}x", "gpustack_{}"])
@pytest.mark.parametrize("name", PROTECTIONS)
def test_a_protection_under_a_misspelled_key_is_not_left_off(name: str, spelling: str) -> None:
    key = spelling.format(name)
    secret: dict[str, Any] = {"metadata": {"uid": "uid"}, "data": {key: ""}}
    now = in_force(StoredSettings.from_wire(secret), KeptSettings(), {})
    assert f"misspelled key {key}" in now.invalid[name]
    assert now.blocked or name in settings.check(now.values)
    assert in_force(StoredSettings.from_wire(secret), now.kept, {}) == now
    secret["data"][name] = base64.b64encode(PROTECTIONS[name].default.encode()).decode()
    assert not in_force(StoredSettings.from_wire(secret), now.kept, {}).invalid


def test_a_leftover_key_does_not_invalidate_a_seeded_protection() -> None:
    secret = {"metadata": {"uid": "uid"}, "data": {f"{PROXY}.bak": ""}}
    stored = StoredSettings.from_wire(secret)
    now = in_force(stored, KeptSettings(), {settings.HTTPS_PROXY.seed_variable: PROXIED[PROXY]})
    assert list(stored.misspelled.values()) == [PROXY]
    assert (now.values[PROXY], now.invalid, now.blocked) == (PROXIED[PROXY], {}, {})
