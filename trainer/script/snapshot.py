"""A snapshot of the user's Python files, which all processes of a job run instead of the files.

People edit their script while its job runs, and a replacement worker must still compute what the
other workers do. The process that starts workers keeps the snapshot in memory (`hold`), and its
descendants import from there (`install`). Modules keep their real paths, so `__file__` and the
files next to it are what they would be without a snapshot.

Nothing here loads torch or knows what the script does. `trainer.script.user_files` takes snapshots.
"""

from __future__ import annotations

import io
import linecache
import os
import sys
import zipfile
from collections.abc import Callable
from contextlib import suppress
from importlib.machinery import (
    BYTECODE_SUFFIXES,
    EXTENSION_SUFFIXES,
    SOURCE_SUFFIXES,
    ExtensionFileLoader,
    FileFinder,
    ModuleSpec,
    SourceFileLoader,
    SourcelessFileLoader,
)
from importlib.util import decode_source, spec_from_file_location
from pathlib import Path
from types import CodeType, ModuleType
from typing import Final

import msgspec
from xxhash import xxh3_64_hexdigest

from everstep.elastic.linux.system_calls import memfd_create

ARCHIVE: Final = "EVERSTEP_CODE"
"""Environment variable with the path from which a process reads the snapshot of its parent."""
INDEX: Final = "snapshot.json"
MOST_DIGESTS: Final = 5000
"""So many names with their digests fit into one value of etcd, which takes 1.5 MiB."""


class Snapshot(msgspec.Struct, frozen=True):
    """The user's code at one moment.

    `entry` says what it was taken for, and `home` is the folder of the script or, without one, the
    working directory. `files` has the content of each file by its absolute path, including all
    Python files of the `folders`. `imported` has the paths of those that the job is known to
    import, by a name that is the same on every host, such as ``package/module.py``. A snapshot
    `is_complete` once the job was tried, which may import more than its text shows.
    """

    entry: str
    home: str
    files: dict[str, bytes] = {}
    folders: frozenset[str] = frozenset()
    imported: dict[str, str] = {}
    is_complete: bool = False

    def digests(self) -> dict[str, str]:
        """A digest of each imported file, by its name."""
        named = [(name, xxh3_64_hexdigest(self.files[at])) for name, at in self.imported.items()]
        digests, rest = dict(named[:MOST_DIGESTS]), sorted(named[MOST_DIGESTS:])
        if rest:
            together = xxh3_64_hexdigest(repr(rest).encode())
            digests[f"a file beyond the first {MOST_DIGESTS}"] = together
        return digests

    def archive(self) -> bytes:
        """The snapshot as a ZIP file, from which a user can also get the files back."""
        content = io.BytesIO()
        with zipfile.ZipFile(content, "w", zipfile.ZIP_DEFLATED, compresslevel=1) as archive:
            archive.writestr(INDEX, msgspec.json.encode(msgspec.structs.replace(self, files={})))
            for path, text in self.files.items():
                archive.writestr(f"files{path}", text)
        return content.getvalue()


def read_archive(path: str | Path) -> Snapshot:
    """The snapshot in a file. Raises OSError, also if the file is damaged."""
    try:
        with zipfile.ZipFile(path) as archive:
            index = msgspec.json.decode(archive.read(INDEX), type=Snapshot)
            names = (name for name in archive.namelist() if name != INDEX)
            files = {name.removeprefix("files"): archive.read(name) for name in names}
    except OSError:
        raise
    except Exception as error:  # zipfile, zlib and msgspec each have errors of their own.
        raise OSError(f"{path} is not a snapshot of a job's code: {error}") from None
    return msgspec.structs.replace(index, files=files)


class _Process:
    """The snapshot of this process, where others can read it, and the descriptor behind that."""

    snapshot: Snapshot | None = None
    path = ""
    descriptor: int | None = None


def current() -> Snapshot | None:
    """The snapshot that this process holds or has inherited. Raises OSError."""
    if _Process.snapshot is None and (path := os.environ.get(ARCHIVE)):
        _Process.snapshot, _Process.path = read_archive(path), path
    return _Process.snapshot


def hold(snapshot: Snapshot) -> str:
    """Keep a snapshot for the processes that this one starts; returns the path that they read.

    It is a file in memory, which no cleaner of /tmp removes and which a killed job cannot leave.
    """
    release()
    _Process.descriptor = descriptor = memfd_create("code")
    with open(descriptor, "wb", closefd=False) as file:
        file.write(snapshot.archive())
    _Process.snapshot = snapshot
    _Process.path = os.environ[ARCHIVE] = f"/proc/{os.getpid()}/fd/{descriptor}"
    return _Process.path


def switch_to(snapshot: Snapshot) -> None:
    """Import from another snapshot from now on, in this process alone."""
    _Process.snapshot = snapshot
    # The finders of the old one see its folders.
    sys.path_importer_cache.clear()
    install()


def release() -> None:
    """Forget the snapshot, so that the next job of this process reads the files again."""
    if _Process.descriptor is not None:
        os.close(_Process.descriptor)
    _Process.snapshot, _Process.path, _Process.descriptor = None, "", None
    os.environ.pop(ARCHIVE, None)


def environment() -> dict[str, str]:
    """The variables with which a new process inherits the snapshot of this one."""
    return {ARCHIVE: _Process.path} if _Process.path else {}


def source(path: str | Path) -> bytes:
    """The content of a file in the snapshot, or else on the disk. Raises OSError."""
    kept = _kept(path)
    return Path(path).read_bytes() if kept is None else kept


def exists(path: str | Path) -> bool:
    """Whether a file is in the snapshot or on the disk."""
    return _kept(path) is not None or Path(path).is_file()


def script_folder(script: str) -> Path:
    """The folder that Python puts first on `sys.path` for a script, as it was in the snapshot: a
    link such as ``current`` may point to another release by now."""
    snapshot = current()
    is_kept = snapshot is not None and snapshot.entry == absolute(script)
    return Path(snapshot.home) if snapshot and is_kept else Path(script).resolve().parent


def absolute(path: str | Path) -> str:
    """The path under which a snapshot has a file. Links stay, as they do in `__file__`."""
    # What ".." means depends on the links before it.
    above, up, below = f"{path}/".rpartition("/../")
    return os.path.abspath(f"{os.path.realpath(above + up)}/{below}" if up else path)  # noqa: PTH100


def run_script(path: str) -> None:
    """Run a script as ``__main__``, as `runpy.run_path` does, but from the snapshot."""
    module, before = ModuleType("__main__"), sys.modules["__main__"]
    module.__file__ = path
    sys.modules["__main__"] = module
    _show_in_tracebacks(path)
    try:
        exec(compile(source(path), path, "exec", dont_inherit=True), vars(module))
    finally:
        sys.modules["__main__"] = before


def run_installed(path: str, main: Callable[..., None], *arguments: object) -> None:
    """Call the `main` function of a worker with the snapshot at `path` installed."""
    if path != _Process.path:
        release()
        os.environ[ARCHIVE] = path
    install()
    # A job that the user's code submits is another job, perhaps on another host.
    os.environ.pop(ARCHIVE, None)
    main(*arguments)


def install() -> None:
    """Import from the snapshot from now on, if this process has one. Raises OSError."""
    if (snapshot := current()) is None:
        return
    # Loaders are also made by `spec_from_file_location`, and by the finders of editable installs.
    SourceFileLoader.get_code = _get_code  # type: ignore[method-assign, assignment]
    if _finder not in sys.path_hooks:
        sys.path_hooks.insert(0, _finder)
    for folder in list(sys.path_importer_cache):
        if _is_around_files(snapshot, absolute(folder)):
            del sys.path_importer_cache[folder]


def _kept(path: str | Path) -> bytes | None:
    snapshot = current()
    return snapshot.files.get(absolute(path)) if snapshot else None


def _show_in_tracebacks(path: str) -> None:
    """Have `traceback` and `inspect` show the lines that run, and not those on the disk."""
    if (kept := _kept(path)) is not None:
        with suppress(SyntaxError, ValueError):  # The compiler reports a wrong encoding.
            lines = io.StringIO(decode_source(kept)).readlines()
            # linecache never compares an entry without a time with the file.
            linecache.cache[path] = (len(kept), None, lines, path)


_get_code_from_disk: Final = SourceFileLoader.get_code


def _get_code(loader: SourceFileLoader, name: str) -> CodeType | None:
    if (kept := _kept(loader.path)) is None:
        return _get_code_from_disk(loader, name)
    _show_in_tracebacks(loader.path)
    # Compiling a Megatron checkout takes seconds, so an unchanged file uses its cached bytecode.
    with suppress(OSError, SyntaxError):
        if loader.get_data(loader.path) == kept:
            code = _get_code_from_disk(loader, name)
            if loader.get_data(loader.path) == kept:
                return code
    return compile(kept, loader.path, "exec", dont_inherit=True)


def _is_around_files(snapshot: Snapshot, folder: str) -> bool:
    below = f"{folder.rstrip('/')}/"
    return any(f"{each}/".startswith(below) for each in snapshot.folders)


def _finder(folder: str) -> FileFinder:
    """The hook of `sys.path_hooks`."""
    snapshot = current()
    if snapshot is None or not _is_around_files(snapshot, absolute(folder)):
        raise ImportError(f"{folder} is not in the snapshot")
    return _FolderAsItWas(absolute(folder), snapshot)


class _FolderAsItWas(FileFinder):
    """Finds the modules that a folder had, even if they were deleted or renamed, and no new ones,
    which could hide an installed package or satisfy an optional import."""

    def __init__(self, folder: str, snapshot: Snapshot) -> None:
        super().__init__(
            folder,
            (ExtensionFileLoader, EXTENSION_SUFFIXES),
            (SourceFileLoader, SOURCE_SUFFIXES),
            (SourcelessFileLoader, BYTECODE_SUFFIXES),
        )
        self._snapshot = snapshot

    def find_spec(self, fullname: str, target: ModuleType | None = None) -> ModuleSpec | None:
        snapshot, stem = self._snapshot, str(Path(self.path, fullname.rpartition(".")[2]))
        found = super().find_spec(fullname, target)
        if found and isinstance(found.loader, ExtensionFileLoader):
            return found
        for path in (f"{stem}/__init__.py", f"{stem}.py"):
            if path in snapshot.files:
                return spec_from_file_location(fullname, path)
        # While a job is tried, its script may still generate modules.
        is_closed = snapshot.is_complete and self.path in snapshot.folders
        if found and not (is_closed and isinstance(found.loader, SourceFileLoader)):
            return found
        if not _is_around_files(snapshot, stem):
            return None
        namespace = ModuleSpec(fullname, None)
        namespace.submodule_search_locations = [stem]
        return namespace
