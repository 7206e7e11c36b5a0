"""Carries compiled kernels from one allocation's nodes to the next one's.

The compilers keep their usual folders, so no rank ever waits for a cache on shared storage, and a
node's processes share what any of them has compiled. Up to three ranks of a job have their nodes'
new kernels packed into the run directory, and one process on each new node unpacks them. Nobody
waits for either, and a kernel that comes too late is compiled as usual.

This module does not import torch.
"""

from __future__ import annotations

import getpass
import io
import os
import zlib
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final
from zipfile import ZIP_DEFLATED, BadZipFile, ZipFile

from everstep.elastic.linux.file_systems import is_on_this_node
from everstep.elastic.run_files.lines import replace_file

MAX_BYTES: Final = 256 << 20
"""The most that one archive holds, since every node reads it."""
_NOT_KERNELS: Final = {"locks", "precompiled_headers"}


def default_folders() -> dict[str, Path]:
    """Return the caches that end with this node's allocation, unless the user has chosen them."""
    home = Path.home()
    temporary = Path(os.environ.get("TMPDIR", "/tmp"))
    defaults = {
        "TORCHINDUCTOR_CACHE_DIR": temporary / f"torchinductor_{getpass.getuser()}",
        "TRITON_CACHE_DIR": Path(os.environ.get("TRITON_HOME", home), ".triton/cache"),
        "CUDA_CACHE_PATH": home / ".nv/ComputeCache",
    }
    # torch itself sets its variable, to the default.
    unchosen = {name: it for name, it in defaults.items() if Path(os.environ.get(name, it)) == it}
    return {name: folder for name, folder in unchosen.items() if is_on_this_node(folder)}


def archive_of(logs: Path, stage: int, stages: int) -> Path | None:
    """Return the archive for a pipeline stage, or None if another stage has the same kernels."""
    return logs / f"kernels-of-stage{stage}.zip" if stage in (0, stages // 2, stages - 1) else None


def pack(archive: Path, folders: Mapping[str, Path], since: float, until: float) -> None:
    """Add the files that were written between two times. A later one may be incomplete."""
    old = _read(archive)
    new = {}
    bytes_left = MAX_BYTES
    for name, file in _files(folders):
        with suppress(OSError):
            status = file.stat()
            if (
                name not in old
                and since <= status.st_mtime <= until
                and status.st_size <= bytes_left
            ):
                new[name] = file.read_bytes()
                bytes_left -= status.st_size
    if not new:
        return
    # The old kernels may be of code that the job no longer has.
    files = old | new if sum(map(len, old.values())) <= bytes_left else new
    content = io.BytesIO()
    with ZipFile(content, "w", ZIP_DEFLATED, compresslevel=1) as packed:
        for name, data in files.items():
            packed.writestr(name, data)
    replace_file(archive, content.getvalue())


def unpack(logs: Path, folders: Mapping[str, Path]) -> None:
    """Give the caches the files that they lack. Each appears whole, since a compiler may look."""
    for archive in logs.glob("kernels-of-stage*.zip"):
        files = _read(archive)
        # Triton takes the file of a group as the sign that its members exist.
        for name in sorted(files, key=lambda name: "__grp__" in name):
            variable, _, path = name.partition("/")
            if variable not in folders or ".." in Path(path).parts or Path(path).is_absolute():
                continue
            if not (file := folders[variable] / path).exists():
                replace_file(file, files[name])


def _files(folders: Mapping[str, Path]) -> Iterator[tuple[str, Path]]:
    for variable, folder in folders.items():
        for file in folder.rglob("*"):
            path = file.relative_to(folder)
            if file.is_file() and not file.is_symlink() and _NOT_KERNELS.isdisjoint(path.parts):
                yield f"{variable}/{path}", file


def _read(archive: Path) -> dict[str, bytes]:
    """Return an archive's files, or none if it is damaged or another user's: kernels are code."""
    with suppress(FileNotFoundError, BadZipFile, zlib.error), archive.open("rb") as file:
        if os.fstat(file.fileno()).st_uid == os.getuid():
            with ZipFile(io.BytesIO(file.read())) as packed:
                return {name: packed.read(name) for name in packed.namelist()}
    return {}
