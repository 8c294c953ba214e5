"""Reads a model's address as browsers and other tools write it, and says how to write it here.

Advice that lost a commit or a file's name would lead to other files than the user meant. Each part
of an address therefore either has its place in the advice, or is named as left out. What is left
out is never quoted, because it may be a token.
"""

import re
import shlex
from dataclasses import dataclass, field
from itertools import takewhile
from typing import Final
from unicodedata import normalize
from urllib.parse import parse_qsl, unquote

from gpustack_delivery.api_types.patterns import pattern_for
from gpustack_delivery.api_types.sources import SourceKind
from gpustack_delivery.decisions.addresses import (
    FILE_PAGES,
    PUBLIC_HUBS,
    PUNCTUATION,
    REVISION_PAGES,
    is_repository,
)
from gpustack_delivery.decisions.messages import quoted

_MAX_LENGTH: Final = 2048
# Undoes the typographic substitutions of word processors, chats and web pages.
_TYPOGRAPHY: Final = str.maketrans(
    "\\\N{FRACTION SLASH}\N{DIVISION SLASH}\N{HYPHEN}\N{EN DASH}\N{EM DASH}\N{MINUS SIGN}",
    "///----",
    "\N{SOFT HYPHEN}\N{ZERO WIDTH SPACE}\N{ZERO WIDTH JOINER}\N{WORD JOINER}",
)
_COMMAND: Final = re.compile(r"(?:git|hf|huggingface-cli|ollama|modelscope|vllm)\s")
_REVISION_FLAG: Final = re.compile(r"\s(?:--revision|--branch|-b)[\s=]+['\"]?([^\s'\"]+)['\"]?")
_PUBLIC_HOST: Final = "|".join(map(re.escape, PUBLIC_HUBS))
_SITE: Final = re.compile(
    # https://HOST/ and git@HOST: have a host, hf:// has none.
    rf"(?:git\+)?(?:(?P<web>https?):?/++|ssh://|git://|(?=git@|[^/]*@(?:{_PUBLIC_HOST})[/:]))"
    # After a web server's name, a colon without a port would begin a password.
    r"(?:(?P<login>[^/]*)@)?(?P<host>[^/:]*(?::\d+)?)(?(web)/|[/:])"
    r"|(?P<scheme>hf|huggingface|ms|modelscope):/*"
    rf"|(?P<bare>{_PUBLIC_HOST}|[\w-]+\.[\w.-]+(?=/[^/]+/[^/]))/",
    re.IGNORECASE,
)
_CACHE: Final = re.compile(
    r"(?:.*/)?models--(?P<name>[^/]+)(?:/(?:snapshots|refs)/(?P<rest>.*)|/.*)?"
)
_OTHER_PAGES: Final = {"summary", "files", "feedback", "discussions", "settings", "repo"}
_NON_MODELS: Final = {"datasets", "spaces", "collections", "papers", "docs", "blog", "buckets"}
_REVISION_AND_PATH: Final = re.compile(r"((?:refs/(?:pr|convert|heads|tags)/)?[^/]*)/?(.*)", re.S)
_FILE_NAME: Final = re.compile(r".*\.[A-Za-z]\w*")
_QUANTIZATION: Final = re.compile(r"(?:ud-)?(?:[it]?q\d|b?f(?:16|32)|mxfp4)\w*", re.I | re.A)


@dataclass(slots=True)
class PastedAddress:
    """The parts of a model's URL or download command that a user pasted; absent ones are empty.

    Attributes:
        hub: the public hub that it names.
        server: the URL of any other server that it names.
        pattern: the pattern that selects the file, the folder or the quantization that it names.
        selected: which of those it names.
        left_out: descriptions of the parts that the advice cannot express, such as a login.
    """

    repository: str = ""
    revision: str = ""
    hub: SourceKind | None = None
    server: str = ""
    pattern: str = ""
    selected: str = ""
    left_out: list[str] = field(default_factory=list)

    def for_artifact(self, written_in: SourceKind) -> str:
        """Return advice on writing this address in an artifact whose source is now `written_in`."""
        advice = f"write {self.repository}"
        if self.revision:
            advice += f" and the revision {self.revision}"
        if self.hub not in {None, written_in}:
            advice += f" in the source {self.hub}"
        if self.pattern:
            advice += f", with a pattern for the {self.selected}, "
            advice += f"allowPatterns: [{quoted(self.pattern)}]"
        left_out = self.left_out
        if self.server:
            left_out = ["the server, which a Setting chooses", *left_out]
        return advice + _describe_left_out(left_out)

    def for_command(self, written_in: SourceKind) -> str:
        """Return advice on writing this address on a command line whose hub is now `written_in`."""
        source = self.repository
        if self.revision:
            source += f"@{self.revision}"
        words = [source]
        if self.hub is not None and self.hub is not written_in:
            words += ["--hub", self.hub.lower()]
        if self.server:
            words += ["--endpoint", self.server]
        advice = f"write {shlex.join(words)}"
        if self.pattern:
            advice += f" --allow={shlex.quote(self.pattern)}"
            advice += f"; the pattern selects the {self.selected}"
        if self.server and self.hub is None:
            advice += "; that server gets your token, so it must be a mirror that you trust"
        return advice + _describe_left_out(self.left_out)


def read_pasted(text: str) -> PastedAddress | None:
    """Guess what a pasted URL, name or command means; None if it names no repository."""
    if len(text) > _MAX_LENGTH:
        return None
    address = PastedAddress()
    plain = normalize("NFKC", text).translate(_TYPOGRAPHY).strip(PUNCTUATION)
    word = _read_words(address, re.sub(r"\s*/\s*", "/", plain))
    if word is None:
        return None
    plain, _, query = word.partition("#")[0].partition("?")
    cached = _CACHE.fullmatch(plain)
    if cached:
        address.repository = cached["name"].replace("--", "/")
        _read_revision_and_path(address, cached["rest"] or "")
    else:
        _read_url(address, plain)
    _read_query(address, query)
    is_printable = f"{address.revision}{address.server}".isprintable()
    if is_repository(address.repository) and is_printable:
        return address
    return None


def _read_words(address: PastedAddress, text: str) -> str | None:
    """Return the word of a command that names the model, or None; note its flag for a revision."""
    flag = _REVISION_FLAG.search(text)
    if flag:
        address.revision = flag[1]
        text = text.replace(flag[0], "")
    words = text.split()
    if _COMMAND.match(text):
        before = len(list(takewhile(lambda word: "/" not in word, words)))
        if words[before - 1].endswith("-dir"):  # a local folder, as after --local-dir
            return None
        has_more = len(words) > before + 1 or any(word[0] == "-" for word in words[:before])
        if not words[before:]:
            return None
        text = words[before].strip(PUNCTUATION)
    else:
        text, dash, _ = text.partition(" -")
        has_more = bool(dash)
    if has_more:
        address.left_out.append("the command's other arguments")
    return text


def _read_url(address: PastedAddress, text: str) -> None:
    site = _SITE.match(text)
    if site:
        _read_site(address, site)
        text = text[site.end() :]
    text = re.sub(r"^(api/(v1/)?)?models/(?=.)", "", re.sub("/+", "/", text).strip("/"))
    parts = text.split("/")
    if parts[0] in _NON_MODELS:
        return
    end = _name_length(parts)
    name, at, revision = "/".join(parts[:end]).partition("@")
    name, _, tag = name.partition(":")
    rest = parts[end:]
    if rest[:2] == ["file", "view"]:  # ModelScope's file pages
        del rest[0]
    page = "".join(rest[:1])
    after = "/".join(rest[1:])
    if at and not site:  # our own syntax, in which a branch may have slashes
        _set_revision(address, "/".join([revision, *rest]))
    elif at:
        _read_revision_and_path(address, "/".join([revision, *rest]))
    elif page in REVISION_PAGES or page == "revision":
        _read_revision_and_path(address, after, page)
    elif site and site["scheme"]:  # no web page, so the rest is a path in the repository
        _select_path(address, "/".join(rest))
    elif page in _OTHER_PAGES:
        if after:
            address.left_out.append(f"what follows /{page}/")
    elif address.hub and rest and _FILE_NAME.fullmatch(rest[-1]):
        _select_path(address, "/".join(rest))
    elif rest:  # a mirror's URL may have a prefix, so the repository could be anywhere in it
        return
    _read_tag(address, tag)
    address.repository = name.removesuffix(".git")


def _name_length(parts: list[str]) -> int:
    """Return how many segments of a path name the repository: 1 for NAME, or 2 for OWNER/NAME."""
    if re.search("[@:]", parts[0]):
        return 1
    if len(parts) > 1 and parts[1] in FILE_PAGES | {"tree", "commit"}:
        return 1
    return 2


def _read_site(address: PastedAddress, site: re.Match[str]) -> None:
    host = (site["host"] or site["bare"] or "").lower()
    if site["scheme"] or host in PUBLIC_HUBS:
        is_model_scope = re.search("^ms$|modelscope", (site["scheme"] or host).lower())
        if is_model_scope:
            address.hub = SourceKind.MODEL_SCOPE
        else:
            address.hub = SourceKind.HUGGING_FACE
    # ModelScope's international site has other repositories than the default one.
    if host and (host not in PUBLIC_HUBS or host.endswith(".ai")):
        address.server = PUBLIC_HUBS.get(host, f"{(site['web'] or 'https').lower()}://{host}")
    if site["login"] not in {None, "git"}:
        address.left_out.append("the login")


def _read_revision_and_path(address: PastedAddress, text: str, page: str = "") -> None:
    found = _REVISION_AND_PATH.fullmatch(text)
    if found:
        _set_revision(address, unquote(found[1]))
        _select_path(address, unquote(found[2]), page)


def _read_tag(address: PastedAddress, tag: str) -> None:
    """Read `NAME:TAG`: a quantization to Ollama and llama.cpp, and a revision to KServe."""
    if tag == "latest":
        address.left_out.append("the tag latest")
    elif _QUANTIZATION.fullmatch(tag):
        # The case of a tag does not count, and F16 must not select BF16, nor Q6_K select Q6_K_L.
        either_case = re.sub("[A-Z]", lambda one: f"[{one[0]}{one[0].lower()}]", tag.upper())
        _select(address, f"quantization {tag}", f"*[-._]{either_case}[-.]*gguf")
    elif tag.endswith(".gguf"):
        _select_path(address, tag)
    else:
        _set_revision(address, tag)


def _read_query(address: PastedAddress, query: str) -> None:
    fields = {name.lower(): value for name, value in parse_qsl(query)}
    _set_revision(address, fields.pop("revision", ""))
    for name in ("filepath", "show_file_info"):
        _select_path(address, fields.pop(name, ""), "blob")
    if fields.keys() - {"download"}:
        address.left_out.append("the query")


def _set_revision(address: PastedAddress, revision: str) -> None:
    if not address.revision:
        address.revision = revision
    elif revision not in {"", address.revision}:
        address.left_out.append("a second revision")


def _select_path(address: PastedAddress, path: str, page: str = "") -> None:
    """Set the address's allow pattern to a file or a folder.

    `page` is the URL's segment, such as `blob` or `tree`. If it does not say which, the name does.
    """
    if not path:
        return
    if page in FILE_PAGES or (page != "tree" and _FILE_NAME.fullmatch(path)):
        _select(address, "file", pattern_for(path))
    else:
        _select(address, "folder", f"{pattern_for(path)}/")


def _select(address: PastedAddress, what: str, pattern: str) -> None:
    if address.pattern:
        address.left_out.append(f"the {what}")
    else:
        address.selected = what
        address.pattern = pattern


def _describe_left_out(parts: list[str]) -> str:
    if not parts:
        return ""
    return f"; that leaves out {', and '.join(parts)}"
