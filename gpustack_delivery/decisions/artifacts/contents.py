"""Warns of files in a bucket or a registry that look unintended, or that a mount will lack.

A model hub's repository is laid out for loading. A bucket holds whatever an upload happened to
include, such as a `.git` folder, training checkpoints or an archive that was never unpacked.
"""

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final

from gpustack_delivery.api_types.manifest import ManifestEntry
from gpustack_delivery.api_types.patterns import Omission
from gpustack_delivery.decisions.messages import abbreviate
from gpustack_delivery.file_kinds import ARCHIVE_ENDINGS

_SHOWN: Final = 5
_LEFTOVER: Final = re.compile(
    r"(?:.*?/)??(?:(?:\.git|\.cache|\.dvc|\.ipynb_checkpoints|__pycache__|__MACOSX)/|\.DS_Store$"
    r"|\._[^/]+$)"  # macOS keeps a file's attributes in `._NAME` on FAT and SMB, and in a tar
)
_TRAINING: Final = re.compile(
    r"(?:.*?/)??(?:checkpoint-\d+/|global_step\d+/|optimizer\.(?:pt|bin)$)"
)
_WEIGHTS: Final = (".safetensors", ".gguf", ".bin", ".pt", ".pth", ".onnx", ".ckpt")
# The size of the Git LFS pointer for a file of 10 KB to 1 TB.
_POINTER_BYTES: Final = range(130, 138)
_ABOUT: Final = re.compile(r"(?:readme|licen[cs]e|notice|\.)[^/]*|SHA256SUMS|model\.sig", re.I)
_OMISSIONS: Final = {
    Omission.EMPTY_FOLDER: "the empty {}: if an engine needs such a folder, put a file in it",
    Omission.FOLDER_WITH_DATA: "the data of {}: rename an object whose key ends in a slash",
    Omission.ARCHIVE: "what is packed in {}: push those files as layers, or ignore the archive",
    Omission.UNNAMED_LAYER: "the layers of type {}, which name no file: give each a title",
    Omission.CONFIG_BLOB: "{}, which is the manifest's config: push it as a layer",
}


def describe_contents(files: Sequence[ManifestEntry], unlisted: Iterable[str]) -> str | None:
    """Return the warnings about the selected files; `unlisted` are the files without a checksum."""
    return "; ".join(_warnings(files, list(unlisted))) or None


def describe_omitted(omitted: Mapping[str, Omission]) -> str | None:
    """Return a warning that names what a source holds but a mount will lack, or None."""
    warnings = []
    for omission, text in _OMISSIONS.items():
        names = [name for name, why in omitted.items() if why is omission]
        names = [name for name in names if not _LEFTOVER.match(name)]
        if names:
            warnings.append(f"the folder will lack {text.format(name_some(names))}")
    return "; ".join(warnings) or None


def name_some(paths: Iterable[str]) -> str:
    """List the first few paths for a message; a folder such as `.git/` stands for its files."""
    names = set()
    for path in paths:
        leftover = _LEFTOVER.match(path)
        if leftover:
            names.add(leftover[0])
        else:
            names.add(path)
    return abbreviate([f"{name!a:.200}" for name in sorted(names)], limit=_SHOWN)


def _warnings(files: Sequence[ManifestEntry], unlisted: Sequence[str]) -> Iterator[str]:
    paths = [entry.path for entry in files]
    if unlisted:
        yield f"the folder will lack {name_some(unlisted)}, which the checksum file does not name"
    leftovers = [path for path in paths if _LEFTOVER.match(path)]
    if leftovers:
        names = name_some(leftovers)
        yield f"the folder will have {names}, left by a tool: ignore that with a pattern"
    training = [match[0] for match in map(_TRAINING.match, paths) if match]
    if training:
        yield f"the folder will have {name_some(training)}, which only training needs"
    links = [path for path in paths if path.endswith(".rclonelink")]
    if links:
        yield f"rclone stored only the text of the links {name_some(links)}: use --copy-links"
    small = (entry.path for entry in files if entry.size_bytes in _POINTER_BYTES)
    pointers = [path for path in small if path.endswith(_WEIGHTS)]
    if pointers:
        yield f"{name_some(pointers)} may be only Git LFS pointers: run `git lfs pull` first"
    own = [path for path in paths if not (_ABOUT.fullmatch(path) or _LEFTOVER.match(path))]
    tops = {path.partition("/")[:2] for path in own}
    if own and all(path.endswith(ARCHIVE_ENDINGS) for path in own):
        yield f"nothing unpacks {name_some(own)}: if the model is in there, upload its files"
    elif len(tops) == 1:
        name, slash = tops.pop()
        if slash:
            yield f"the model is in the subfolder {name + slash!a:.200}: load it from there"
