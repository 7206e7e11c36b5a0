"""Carries compiled kernels from one allocation's nodes to the next one's.

The compilers keep their usual folders, so no rank ever waits for a cache on shared storage, and a
node's processes share what any of them has compiled. Up to three ranks of a job have their nodes'
new kernels packed into the run directory, and one process on each new node unpacks them. Nobody
waits for either, and a kernel that comes too late is compiled as usual.

This module does not import torch.

The archives are logs/kernels-*.zip, which may be deleted at any time. A node with another torch,
Python, C library or processor ignores them. A cache whose folder the user has chosen is left alone.
"""

from __future__ import annotations

import getpass
import io
import json
import os
import platform
import re
import shutil
import sys
import tempfile
import zlib
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from importlib.metadata import version
from pathlib import Path
from stat import S_ISREG
from typing import Final
from zipfile import ZIP_DEFLATED, BadZipFile, ZipFile

from everstep.elastic.linux.file_systems import is_on_this_node
from everstep.elastic.run_files.lines import replace_file

MAX_BYTES: Final = 256 << 20
"""The most that one archive holds, since every node reads it."""
SHARE_OF_FREE_SPACE: Final = 0.1
"""The most that kernels may take of what a disk has left, which the job may need."""
_ARCHIVES: Final = ("kernels-first.zip", "kernels-middle.zip", "kernels-last.zip")
_NOT_KERNELS: Final = {"locks", "precompiled_headers"}
_LOST: Final = (FileNotFoundError, BadZipFile, EOFError, zlib.error)
_GROUP: Final = "/__grp__"
"""Marks the file in which Triton lists the absolute paths of a kernel's other files."""


def default_folders() -> dict[str, Path]:
    """Return the caches that end with this node's allocation, unless the user has chosen them."""
    try:
        user = getpass.getuser()
    except (KeyError, OSError):
        # That is torch's name for a container's user without an account.
        user = f"uid_{os.getuid()}"
    home = Path.home()
    defaults = {
        "TORCHINDUCTOR_CACHE_DIR": Path(tempfile.gettempdir(), f"torchinductor_{user}"),
        "TRITON_CACHE_DIR": Path(os.environ.get("TRITON_HOME", home), ".triton/cache"),
        "CUDA_CACHE_PATH": home / ".nv/ComputeCache",
    }
    # torch itself sets its variable, to the default.
    unchosen = {name: it for name, it in defaults.items() if Path(os.environ.get(name, it)) == it}
    return {name: folder for name, folder in unchosen.items() if is_on_this_node(folder)}


def archive_of(logs: Path, stage: int, stages: int) -> Path | None:
    """Return the archive for a pipeline stage, or None if another stage has the same kernels."""
    kinds = 0, stages // 2, stages - 1
    return logs / _ARCHIVES[kinds.index(stage)] if stage in kinds else None


def pack(archive: Path, folders: Mapping[str, Path], since: float, until: float) -> None:
    """Add the files that were written between two times. A later one may be incomplete."""
    with _opened(archive.parent) as kept:
        new = {name: file for name, file in _written(folders, since, until) if name not in kept}
        if not new:
            return
        old = [name for name, packed in kept.items() if packed.filename == str(archive)]
        content = io.BytesIO()
        bytes_left = MAX_BYTES
        with ZipFile(content, "w", ZIP_DEFLATED, compresslevel=1) as packed:
            packed.comment = _platform()
            # The oldest give way, since they may be of code that the job no longer has.
            for name in *new, *old:
                with suppress(*_LOST):
                    data = new[name].read_bytes() if name in new else kept[name].read(name)
                    if len(data) <= bytes_left:
                        packed.writestr(name, data)
                        bytes_left -= len(data)
    if _has_space(archive, content.tell()):
        replace_file(archive, content.getvalue())


def unpack(logs: Path, folders: Mapping[str, Path]) -> None:
    """Give the caches the files that they lack, and read no others from shared storage."""
    with _opened(logs) as kept:
        lacking = {}
        for name in kept:
            variable, _, path = name.partition("/")
            is_inside = ".." not in Path(path).parts and not Path(path).is_absolute()
            if variable in folders and is_inside and not (folders[variable] / path).exists():
                lacking[name] = folders[variable] / path
        size = sum(kept[name].getinfo(name).file_size for name in lacking)
        if not all(_has_space(folder, size) for folder in folders.values()):
            return
        for name in sorted(lacking, key=lambda name: _GROUP in name):
            with suppress(FileExistsError, *_LOST):
                file = lacking[name]
                data = kept[name].read(name)
                _create(file, _moved_group(data, file.parent) if _GROUP in name else data)


def _moved_group(group: bytes, folder: Path) -> bytes:
    """Point a group to `folder`. Raises FileNotFoundError, since Triton may fail on a part."""
    members = json.loads(group)["child_paths"]
    paths = {name: str((folder / name).resolve(strict=True)) for name in members}
    return json.dumps({"child_paths": paths}).encode()


def _create(file: Path, data: bytes) -> None:
    """Make a file appear whole, and replace none: compilers and other jobs share the folder."""
    file.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.NamedTemporaryFile(dir=file.parent, prefix=".") as hidden:
        hidden.write(data)
        hidden.flush()
        file.hardlink_to(hidden.name)


def _written(folders: Mapping[str, Path], since: float, until: float) -> Iterator[tuple[str, Path]]:
    for variable, folder in folders.items():
        for file in folder.rglob("[!.]*"):
            path = file.relative_to(folder)
            with suppress(FileNotFoundError):
                status = file.lstat()
                is_kernel = S_ISREG(status.st_mode) and _NOT_KERNELS.isdisjoint(path.parts)
                if is_kernel and since <= status.st_mtime <= until and status.st_size <= MAX_BYTES:
                    yield f"{variable}/{path}", file


@contextmanager
def _opened(logs: Path) -> Iterator[dict[str, ZipFile]]:
    """Yield the archive of each kept file. Kernels are code, so another user's do not count."""
    kept: dict[str, ZipFile] = {}
    with ExitStack() as files:
        for name in _ARCHIVES:
            with suppress(*_LOST):
                file = files.enter_context((logs / name).open("rb", buffering=1 << 20))
                is_own = os.fstat(file.fileno()).st_uid == os.getuid()
                if is_own and (packed := ZipFile(file)).comment == _platform():
                    kept |= dict.fromkeys(packed.namelist(), packed)
        yield kept


def _platform() -> bytes:
    """Describe what the caches' host code depends on. Their own keys tell GPUs apart."""
    processor = re.findall("(?:model name|CPU part).*", Path("/proc/cpuinfo").read_text())[:1]
    return ascii((processor, platform.libc_ver(), sys.version, version("torch"))).encode()


def _has_space(path: Path, size: int) -> bool:
    existing = next(filter(Path.exists, (path, *path.parents)))
    return size <= SHARE_OF_FREE_SPACE * shutil.disk_usage(existing).free
