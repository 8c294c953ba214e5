"""The string formats of a CRD's schema, which take what a real server takes, oddities included.

A real server accepts any name as a format, and ignores those that it does not know.
"""

import ipaddress
import re
import unicodedata
from collections.abc import Callable, Mapping
from datetime import date

from emulator.features import Features
from emulator.timestamps import duration_of

Check = Callable[[str], bool]


def has_format(value: str, name: str) -> bool:
    """Return whether a string has a known format."""
    return _CHECKS[name.replace("-", "")](value)


def knows(name: str, features: Features) -> bool:
    """Return whether a server of this version knows a format. Dashes in its name mean nothing."""
    plain = name.replace("-", "")
    return plain in _CHECKS and (features.has_name_formats or not plain.startswith("k8s"))


def _matches(pattern: str, longest: int | None = None) -> Check:
    def check(value: str) -> bool:
        fits = longest is None or len(value) <= longest
        return fits and re.fullmatch(pattern, value, re.ASCII) is not None

    return check


def _parses(parse: Callable[[str], object], value: str) -> bool:
    try:
        parse(value)
    except ValueError:
        return False
    return True


def _uuid(version: str, variant: str) -> Check:
    digit = "[0-9a-f]"
    groups = (f"{digit}{{8}}", f"{digit}{{4}}", f"{version}{digit}{{3}}", f"{variant}{digit}{{3}}")
    return _matches(f"(?i){'-?'.join(groups)}-?{digit}{{12}}")


def _is_date(value: str) -> bool:
    # Go has a year 0, which is a leap year as 2000 is.
    shaped = re.fullmatch(r"\d{4}-\d\d-\d\d", value, re.ASCII)
    return bool(shaped) and _parses(date.fromisoformat, re.sub("^0000", "2000", value))


def _is_date_time(value: str) -> bool:
    day, time, *_ = f"{value.lower()}t".split("t")
    clock = r"([01]\d|2[0-3]):[0-5]\d:[0-5]\d(.\d+)?(z|[+-]\d\d:\d\d)"
    return _is_date(day) and _matches(clock)(time)


def _address_bits(value: str, *, zeros: bool) -> int:
    """Return the size of an IP address, or 0 if it is none. `zeros` allows leading zeros."""
    if zeros:
        value = re.sub(r"(?<![0-9a-fA-F])0+(?=[0-9a-fA-F])", "", value)
    if "%" in value or not _parses(ipaddress.ip_address, value):
        return 0
    return ipaddress.ip_address(value).max_prefixlen


def _is_cidr(value: str) -> bool:
    address, _, prefix = value.partition("/")
    bits = _address_bits(address, zeros=True)
    return bits > 0 and _matches(r"\d+")(prefix) and int(prefix) <= bits


def _is_mac(value: str) -> bool:
    digits = re.sub("[:.-]", "", value)
    grouped = _matches(r"\w\w(:\w\w)+|\w\w(-\w\w)+|\w{4}(\.\w{4})+")(value)
    return grouped and len(digits) in (12, 16, 40) and _matches("[0-9a-fA-F]+")(digits)


def _is_hostname(value: str) -> bool:
    sizes = [len(label.encode()) for label in value.split(".")]
    if max(sizes) > 63 or len(value.encode()) > 255:
        return False
    # Outside ASCII too, a letter counts as a letter, and a symbol as a digit.
    stand_ins = {"L": "a", "S": "0"}
    shape = "".join(stand_ins.get(unicodedata.category(one)[0], one) for one in value)
    return _matches(r"[a\d]-?[a\d]*|([a\d]([a\d-]*[a\d])?\.)+a{2,}")(shape)


def _is_uri(value: str) -> bool:
    if value == "*":
        return True
    found = re.fullmatch(r"(?:([A-Za-z][A-Za-z0-9+.-]*):)?([^?]*).*", value)
    if found is None or re.search(r"[\x00-\x1f\x7f]", value):
        return False
    scheme, rest = found.groups()
    if not rest.startswith("/"):
        return bool(scheme)
    if scheme and rest.startswith("//"):
        user = r"([\w.~!$&'()*+,;=:%@-]*@)?"
        host = r"(\[[0-9a-fA-F:.]+(%25[\w.-]+)?\]|([\w.~!$&'()*+,;=<>\"-]|%[89a-fA-F]|[^ -~])*)"
        if not _matches(rf"{user}{host}(:\d*)?")(rest[2:].partition("/")[0]):
            return False
    return re.search("%(?![0-9a-fA-F]{2})", rest) is None


def _is_email(value: str) -> bool:
    atom = r"[^\x00- \x7f()<>\[\]:;@\\,.\"]+"
    quoted = r'"([^"\\]|\\.)+"'
    dotted = rf"{atom}(\.{atom})*"
    address = rf"({dotted}|{quoted})@({dotted}|\[[0-9a-fA-F:.]+\])"
    name = rf"((?>{atom})|{quoted}|[. \t])*"
    return _matches(rf"[ \t]*({address}|{name}<{address}>)([ \t]|\([^()]*\))*")(value)


def _is_isbn10(value: str) -> bool:
    digits = re.sub(r"[\s-]", "", value)
    if not _matches(r"\d{9}[\dX]")(digits):
        return False
    return sum(at * "0123456789X".index(one) for at, one in enumerate(digits, 1)) % 11 == 0


def _is_isbn13(value: str) -> bool:
    digits = re.sub(r"[\s-]", "", value)
    return _matches(r"\d{13}")(digits) and sum(map(int, digits + digits[1::2] * 2)) % 10 == 0


_CARD_PREFIXES = {13: "4", 14: "3(0[0-5]|[68])", 15: "3[47]|2131|1800", 16: "4|5[1-5]|6011|65|35"}


def _is_card(value: str) -> bool:
    digits = re.sub("[^0-9]", "", value)
    if len(digits) not in _CARD_PREFIXES or not re.match(_CARD_PREFIXES[len(digits)], digits):
        return False
    doubled = "".join(str(2 * int(one)) for one in digits[-2::-2])
    return sum(map(int, digits[::-2] + doubled)) % 10 == 0


_LABEL = "[a-z0-9]([a-z0-9-]*[a-z0-9])?"
_OCTET = r"\s*(25[0-5]|(2[0-4]|1\d|[1-9]?)\d)\s*"
_SEXTET = "[A-Za-z0-9+/]"
_CHECKS: Mapping[str, Check] = {
    "bsonobjectid": _matches("[0-9a-fA-F]{24}"),
    "byte": _matches(f"({_SEXTET}{{4}})*{_SEXTET}{{2}}(==|{_SEXTET}=|{_SEXTET}{{2}})"),
    "cidr": _is_cidr,
    "creditcard": _is_card,
    "date": _is_date,
    "datetime": _is_date_time,
    "duration": lambda value: _parses(duration_of, value),
    "email": _is_email,
    "hexcolor": _matches("#?([0-9a-fA-F]{3}){1,2}"),
    "hostname": _is_hostname,
    "ipv4": lambda value: "." in value and _address_bits(value, zeros=True) > 0,
    "ipv6": lambda value: _address_bits(value, zeros=False) == 128,
    "isbn": lambda value: _is_isbn10(value) or _is_isbn13(value),
    "isbn10": _is_isbn10,
    "isbn13": _is_isbn13,
    "k8slongname": _matches(rf"{_LABEL}(\.{_LABEL})*", 253),
    "k8sshortname": _matches(_LABEL, 63),
    "mac": _is_mac,
    "password": lambda _: True,
    "rgbcolor": _matches(rf"rgb\({_OCTET},{_OCTET},{_OCTET}\)"),
    "ssn": _matches(r"\d{3}[- ]\d\d[- ]\d{4}"),
    "uri": _is_uri,
    "uuid": _uuid("[0-9a-f]", "[0-9a-f]"),
    "uuid3": _uuid("3", "[0-9a-f]"),
    "uuid4": _uuid("4", "[89ab]"),
    "uuid5": _uuid("5", "[89ab]"),
}
