"""Loads text as a corpus: one contiguous array of bytes that is identical on every rank.

Tokens are bytes, so there is no tokenizer, cache or index, and a sample is a window of the array.
Each worker reads the corpus once when it starts, and `trainer.own_loop.data.sampling` selects the
windows of a step. The choice of files, their order and the size limit are deterministic, so all
workers of a run have the same bytes.

The built-in corpus is the source code of Python's standard library, a few megabytes of real text
that every machine has. It differs between Python versions, so all workers of a run need the same
version.
"""

from __future__ import annotations

import glob
import hashlib
import sysconfig
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Literal

import numpy as np
import numpy.typing as npt

from everstep.trainer.data.errors import DataError
from everstep.trainer.data.formats import KINDS, source_of

BUILTIN_PACKAGES: Final = (
    "asyncio",
    "collections",
    "concurrent",
    "email",
    "html",
    "http",
    "importlib",
    "json",
    "logging",
    "multiprocessing",
    "unittest",
    "urllib",
    "wsgiref",
    "xml",
)
BUILTIN_BYTES: Final = 4_000_000
"""Largest size of the built-in corpus in bytes; small enough for every worker to hold a copy."""
MOCK_BYTES: Final = 1 << 20
"""Size of the mock corpus in bytes, unless one sample needs more."""
EXCLUDED_FOLDERS: Final = frozenset({"test", "tests", "site-packages", "__pycache__"})


@dataclass(frozen=True, slots=True, eq=False)
class ByteCorpus:
    """Bytes to train on, as one contiguous, read-only array."""

    data: npt.NDArray[np.uint8]

    def __len__(self) -> int:
        """Return the size of the corpus in bytes."""
        return int(self.data.size)

    @property
    def fingerprint(self) -> str:
        """The size and digest of the corpus, which must be equal on all workers of a job."""
        return f"{len(self)} bytes, {hashlib.blake2b(self.data.data, digest_size=8).hexdigest()}"

    def window(self, offset: int, length: int) -> npt.NDArray[np.uint8]:
        """Return a view of `length` bytes at `offset`. Raises ValueError if it is out of bounds."""
        if offset < 0 or length < 0 or offset + length > len(self):
            raise ValueError(
                f"The window {offset}..{offset + length} is outside the corpus of {len(self)} "
                "bytes."
            )
        return self.data[offset : offset + length]


def load_corpus(
    kind: Literal["builtin_text", "text", "mock"],
    path: str | None,
    *,
    seq_length: int,
    seed: int = 0,
    verbatim: bool = False,
) -> ByteCorpus:
    """Load the corpus that the settings data.kind, data.path and data.verbatim describe.

    The corpus has at least `seq_length` + 1 bytes. `seed` is used only to generate mock data.
    Raises ValueError if the files are missing, unreadable, not text, empty or too short for one
    sample.
    """
    match kind:
        case "builtin_text":
            content = _builtin()
            source = "The built-in text"
        case "text":
            if not path:
                raise ValueError("data.path is required when data.kind is text.")
            content = _joined(_user_files(path), Path.read_bytes if verbatim else _text)
            source = f"data.path {path!r}"
        case "mock":
            content = _mock(seed, max(MOCK_BYTES, seq_length + 1))
            source = "The mock data"
    if len(content) < seq_length + 1:
        raise ValueError(
            f"{source} has {len(content)} bytes, but one sample needs seq_length + 1 = "
            f"{seq_length + 1}. Use more data, or lower train.seq_length."
        )
    # An array that is backed by `bytes` is read-only, so no caller can modify the corpus.
    return ByteCorpus(np.frombuffer(content, dtype=np.uint8))


def is_plain(path: str) -> bool:
    """Return whether all files that `path` names are uncompressed UTF-8 text."""
    try:
        return all(source_of(file).is_plain for file in _user_files(path))
    except (DataError, OSError):
        return False


def _text(file: Path) -> bytes:
    source = source_of(file)
    if source.is_plain:
        return file.read_bytes()
    if source.kind != "text":
        remedy = {
            "tokens": f"Set data.kind to megatron and data.path to {file.with_suffix('')}",
            "archive": "Extract it or save it as text",
        }.get(source.kind, f"Tokenize it with `everstep data build {file} --out PREFIX`")
        raise DataError(
            f"{file} is {KINDS[source.kind]}, not plain text. {remedy}, or set data.verbatim to "
            "true to train on its raw bytes."
        )
    with source.text(newline="") as text:
        return text.read().encode(errors="surrogateescape")


def _builtin() -> bytes:
    library = Path(sysconfig.get_path("stdlib"))
    files = [file for name in BUILTIN_PACKAGES for file in _sources(library / name)]
    content = _joined(files)[:BUILTIN_BYTES]
    if not content:
        raise ValueError(
            f"Python's standard library at {library} has no source files. Set data.kind to text "
            "and data.path to your own files."
        )
    return content


def _sources(package: Path) -> list[Path]:
    """Return the Python files of a package, sorted by their paths within it."""
    return sorted(
        (
            file
            for file in package.rglob("*.py")
            if not EXCLUDED_FOLDERS.intersection(file.relative_to(package).parts)
        ),
        key=lambda file: file.relative_to(package).parts,
    )


def _user_files(path: str) -> list[Path]:
    """Return a sorted list of the files that match a path or glob, or lie under a directory."""
    place = Path(path).expanduser()
    found: Iterable[Path]
    if place.is_dir():
        found = place.rglob("*")
    elif place.exists():
        found = (place,)
    else:
        found = (Path(name) for name in glob.glob(str(place), recursive=True))
    files = sorted(file for file in found if file.is_file())
    if not files:
        raise ValueError(
            f"data.path {path!r} matches no file (the working directory is {Path.cwd()}). Set it "
            "to an existing file, a directory with files, or a glob that matches files."
        )
    return files


def _joined(files: Iterable[Path], read: Callable[[Path], bytes] = Path.read_bytes) -> bytes:
    parts: list[bytes] = []
    for file in files:
        try:
            parts.append(read(file))
        except OSError as error:
            raise ValueError(f"The data file {file} cannot be read: {error}") from None
    return b"".join(parts)


def _mock(seed: int, size: int) -> bytes:
    # Raw words, written little-endian: the same bytes on every machine and numpy version.
    words = np.random.Philox(key=seed).random_raw(-(-size // 8))
    return words.astype("<u8").tobytes()[:size]
