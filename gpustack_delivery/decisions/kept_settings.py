"""Decides which Settings are in force. The worker, the public API and `doctor` all ask `in_force`.

If the Settings' Secret were deleted by accident and every Setting fell back to its default, the
signature policy would be switched off, and traffic would bypass the mirror or the proxy. The worker
therefore saves a copy of the stored Settings in annotations of its ValidatingWebhookConfiguration.
That object survives the deletion of the Secret and of its namespace, and an uninstall removes it.

A Setting is *lost* if the Secret lacks it and the saved value stays in effect. When the whole
Secret is deleted or replaced, that applies to every Setting. When one key is removed, it applies
only to the security-relevant Settings, called *protections*; any other Setting returns to its seed
or default.

Some Settings belong together. The two watermarks fall back as a pair, and so do the proxy and its
exceptions. The exceptions also stay in force for as long as their proxy does, and end with it. An
endpoint, the proxy and the CA bundle need no such rule, because each of them is a protection.

To end a protection or a lost Setting, an administrator must be explicit: either store its seed or
default value, or reset it through the public API. A reset leaves an annotation on the Secret, by
which the worker tells it from an accident.

Only valid values are saved, so the copy also supplies the last valid value of a Setting that has
become invalid. The signature policy does not fall back while it is invalid, because its last valid
value may trust a withdrawn key or require no signature at all. A protection that is stored only
under a misspelled key counts as invalid if ignoring the key would leave the protection off, that
is, unless a seed switches it on.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final, Self

from gpustack_delivery.api_types.sources import SourceKind
from gpustack_delivery.decisions import settings
from gpustack_delivery.decisions.settings import Group, check, effective, implausible_values

PROTECTIONS: Final = {one.name: one for one in settings.SETTINGS if one.group is Group.PROTECTION}
STRICT_BY_DEFAULT: Final = {
    one.name: one for one in settings.SETTINGS if one.group is Group.STRICT_BY_DEFAULT
}
KEPT_WITHOUT_A_KEY: Final = frozenset({*PROTECTIONS, *STRICT_BY_DEFAULT, settings.NO_PROXY.name})
"""The Settings that may stay in force when only their key is removed."""
LOSS_REMEDY: Final = "store the value again or, to end the Setting, store its seed or its default"
_KEPT: Final = "kept.settings.gpustack.ai/"
_RESET: Final = "reset.settings.gpustack.ai/"
_WATERMARKS: Final = (settings.HIGH_WATERMARK.name, settings.LOW_WATERMARK.name)
_PROXY: Final = settings.HTTPS_PROXY.name
_NO_PROXY: Final = settings.NO_PROXY.name
_PAIRS: Final = (_WATERMARKS, (_PROXY, _NO_PROXY))
_POLICY: Final = settings.SIGNATURE_POLICY.name


@dataclass(frozen=True, slots=True)
class StoredSettings:
    """The content of the Settings' Secret.

    `uid` is "" while the Secret does not exist. `reset` names the Settings that an annotation marks
    as reset through the public API. `misspelled` has the Setting that each such key resembles.
    """

    uid: str = ""
    values: Mapping[str, str] = field(default_factory=dict)
    reset: frozenset[str] = frozenset()
    misspelled: Mapping[str, str] = field(default_factory=dict)

    @classmethod
    def from_wire(cls, secret: Mapping[str, Any] | None) -> Self:
        """Read the Secret, which is None if it does not exist."""
        uid = ""
        if secret:
            uid = secret["metadata"].get("uid", "")
        reset = frozenset(_annotations(secret, _RESET))
        return cls(uid, settings.read_secret(secret), reset, settings.read_misspelled(secret))


@dataclass(frozen=True, slots=True)
class KeptSettings:
    """The worker's saved copy of the Settings.

    Attributes:
        values: the last valid stored value of each Setting.
        secret_uid: the UID of the Secret when it was last seen, to detect its replacement.
        lost: the Settings whose saved value is in effect although the Secret lacks them.
        protecting: the `PROTECTIONS` that differ from their default, by a stored value or a seed.
        exists: False if no worker has written the copy yet, or if it was removed.
    """

    values: Mapping[str, str] = field(default_factory=dict)
    secret_uid: str = ""
    lost: frozenset[str] = frozenset()
    protecting: frozenset[str] = frozenset()
    exists: bool = False

    @classmethod
    def from_wire(cls, configuration: Mapping[str, Any] | None) -> Self:
        """Read the annotations of the webhook configuration."""
        found = _annotations(configuration, _KEPT)
        values = {one.name: found[one.name] for one in settings.SETTINGS if one.name in found}
        lost = frozenset(found.get("lost", "").split())
        protecting = frozenset(found.get("protecting", "").split())
        return cls(values, found.get("secret-uid", ""), lost, protecting, bool(found))

    def to_wire(self, unchanged: str = "") -> dict[str, str | None]:
        """Return a merge patch for the annotations, without the Setting named by `unchanged`."""
        own = {
            "exists": "true",
            "secret-uid": self.secret_uid,
            "lost": " ".join(sorted(self.lost)),
            "protecting": " ".join(sorted(self.protecting)),
        }
        values = {one.name: self.values.get(one.name) for one in settings.SETTINGS}
        values |= {key: text or None for key, text in own.items()}
        return {_KEPT + key: text for key, text in values.items() if key != unchanged}

    @property
    def lost_values(self) -> dict[str, str]:
        """Return the values that are in effect although the Secret lacks them."""
        return {name: text for name, text in self.values.items() if name in self.lost}

    def ended(self, later: KeptSettings, environment: Mapping[str, str]) -> list[str]:
        """Return the Settings that are reset between this saved copy and the `later` one.

        A reset Setting takes its value from the worker's environment, or else has its default.
        """
        if not self.exists:
            return []
        was = effective(self.values, environment)
        now = effective(later.values, environment)
        dropped = {name for name in self.values.keys() - later.values if was[name] != now[name]}
        dropped -= later.protecting - self.protecting
        return sorted(dropped | (self.protecting - later.protecting))

    def returned(self, later: KeptSettings) -> dict[str, str]:
        """Return the Settings that have a value again in the `later` copy, each with its origin.

        These are Settings that had vanished from the Secret and are back in it, and `PROTECTIONS`,
        such as the signature policy, that the worker's environment now sets.
        """
        origins = {}
        if self.exists:
            switched_on = later.protecting - self.protecting
            origins = dict.fromkeys(switched_on - later.values.keys(), "worker.env")
        switched_off = self.protecting - later.protecting
        no_longer_lost = self.lost - later.lost - switched_off
        return origins | dict.fromkeys(no_longer_lost & later.values.keys(), "the Secret")


@dataclass(frozen=True, slots=True)
class SettingsInForce:
    """The Settings' effective values, with what is wrong with the stored ones.

    Attributes:
        values: every Setting's value. All are valid, except perhaps the signature policy.
        kept: the backup of the Settings that the worker must save.
        invalid: for each invalid Setting, a sentence that says why, and what applies instead.
        implausible: such a sentence for each value that applies although it looks like a mistake.
        blocked: such a sentence for each kind of source that the worker must not contact. Its
            endpoint, the proxy or the CA bundle is invalid and has only the default to fall back
            to, which could send a token past the intended mirror or proxy.
    """

    values: Mapping[str, str]
    kept: KeptSettings
    invalid: Mapping[str, str]
    implausible: Mapping[str, str]
    blocked: Mapping[SourceKind, str]


def in_force(
    stored: StoredSettings, copy: KeptSettings, environment: Mapping[str, str]
) -> SettingsInForce:
    """Decide every Setting's value from the Secret, the saved copy and the (valid) seeds.

    Deciding again with the resulting copy gives the same result. That is why a new leader and every
    other reader agree with the leader that saved it.

    Rule: NS-OWN-05.
    """
    # The saved values may be invalid too. A new seed for one watermark can conflict with the saved
    # other one, and 0.2.0 saved a placeholder for an invalid signature policy.
    last_valid = _rolled_back(copy.values, check(effective(copy.values, environment)), {})
    lost = {}
    if copy.exists:
        lost = _lost(stored, replace(copy, values=last_valid), environment)
    configured = effective({}, environment)
    mistaken = {
        name: f"is stored under the misspelled key {key}: rename or remove that key"
        for key, name in stored.misspelled.items()
        if name in PROTECTIONS.keys() - stored.values
        and configured[name] == PROTECTIONS[name].default
    }
    wanted = {**lost, **stored.values, **dict.fromkeys(mistaken, settings.UNREADABLE)}
    problems = check(effective(wanted, environment)) | mistaken
    valid = _rolled_back(wanted, problems, last_valid)
    if _NO_PROXY in problems and not effective(wanted, environment)[_PROXY]:
        # A proxy that is switched off needs no exceptions, so invalid ones do not hold it back.
        valid.pop(_PROXY, None)
        if _PROXY in wanted:
            valid[_PROXY] = ""
    values = effective(valid, environment)
    protecting = frozenset(name for name, one in PROTECTIONS.items() if values[name] != one.default)
    kept = KeptSettings(valid, stored.uid, frozenset(lost), protecting, exists=True)
    invalid = {}
    blocked: dict[SourceKind, str] = {}
    for name, problem in problems.items():
        shown = ", ".join(f'{one}="{values[one]}"' for one in falls_back_with(name))
        effect = f"the last valid value stays in force: {shown}"
        exposed = _exposed_sources(name, effective(wanted, environment), protecting)
        if name == _POLICY:
            values[name] = wanted[name]
            effect = "no artifact is resolved until it is corrected"
        elif exposed:
            effect = (
                "the worker contacts no source that it applies to until it is corrected, and nodes "
                f"get {shown}"
            )
        invalid[name] = f"{name} {problem}; {effect}"
        blocked |= dict.fromkeys(exposed, invalid[name])
    odd = {key: f"{key} {why}; it is in force" for key, why in implausible_values(values).items()}
    return SettingsInForce(values, kept, invalid, odd, blocked)


def group_of(name: str) -> tuple[str, ...]:
    """Return the Settings to reset together with this one: both watermarks, or else itself."""
    if name in _WATERMARKS:
        return _WATERMARKS
    return (name,)


def falls_back_with(name: str) -> tuple[str, ...]:
    """Return the Settings that keep their last valid values while this one is invalid."""
    for pair in _PAIRS:
        if name in pair:
            return pair
    return (name,)


def _exposed_sources(
    invalid: str, wanted: Mapping[str, str], protecting: frozenset[str]
) -> list[SourceKind]:
    """Return the kinds of source that would bypass a mirror, proxy or CA due to a bad Setting."""
    missing = {
        name
        for name in falls_back_with(invalid)
        if name in PROTECTIONS.keys() - protecting and wanted[name] != PROTECTIONS[name].default
    }
    shared = {_PROXY, settings.CA_BUNDLE.name}
    return [kind for kind in SourceKind if missing & {settings.ENDPOINTS[kind].name, *shared}]


def _lost(
    stored: StoredSettings, copy: KeptSettings, environment: Mapping[str, str]
) -> dict[str, str]:
    """Return the saved values that stay in force although the Secret lacks them."""
    otherwise = effective({}, environment)
    loosened = {name for name, one in STRICT_BY_DEFAULT.items() if otherwise[name] != one.default}
    vanished = {
        name: text
        for name, text in copy.values.items()
        if not (name in stored.values or name in stored.reset or text == otherwise[name])
    }
    lost = {}
    for name, text in vanished.items():
        if name in PROTECTIONS:
            stays = text != PROTECTIONS[name].default
        else:
            stays = name in loosened or name in copy.lost or stored.uid != copy.secret_uid
        if stays:
            lost[name] = text
    if _NO_PROXY in vanished:
        proxy = effective({**lost, **stored.values}, environment)[_PROXY]
        earlier_proxy = effective(copy.values, environment)[_PROXY]
        if proxy != earlier_proxy and proxy in {otherwise[_PROXY], settings.HTTPS_PROXY.default}:
            lost.pop(_NO_PROXY, None)  # the proxy that these exceptions were for has ended
        elif proxy:
            lost[_NO_PROXY] = vanished[_NO_PROXY]
    return lost


def _rolled_back(
    values: Mapping[str, str], invalid: Iterable[str], earlier: Mapping[str, str]
) -> dict[str, str]:
    """Give each invalid Setting, and any paired with it, its `earlier` value, or else drop it.

    An invalid value must never be saved in an annotation, because it may contain a password.
    """
    broken = {one for name in invalid for one in falls_back_with(name)}
    good = {name: text for name, text in values.items() if name not in broken}
    return good | {name: earlier[name] for name in broken & earlier.keys()}


def reset_notes(names: Iterable[str], *, noted: bool) -> dict[str, str | None]:
    """Return a merge patch of the Secret's annotations that say which Settings were reset."""
    value = "true" if noted else None
    return {_RESET + name: value for name in names}


def loss_message(names: Iterable[str]) -> str:
    """Return the warning that these Settings vanished from the Secret but keep their values."""
    return (
        f"the Secret {settings.SECRET_NAME} or its key has vanished, and the last valid value "
        f"stays in force for {', '.join(sorted(names))}"
    )


def _annotations(body: Mapping[str, Any] | None, prefix: str) -> dict[str, str]:
    if not body:
        return {}
    found = body["metadata"].get("annotations") or {}
    return {key.removeprefix(prefix): text for key, text in found.items() if key.startswith(prefix)}
