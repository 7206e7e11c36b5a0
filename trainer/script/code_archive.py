"""A snapshot of the user's Python files, which all processes of a job run instead of the files.

Users edit their script while its job runs, but a replacement worker must run the same code as the
other workers. The process that starts workers keeps the snapshot in memory (`hold`), and its
descendants import from it (`install`). Modules keep their real paths, so `__file__` and the files
next to it work as they do without a snapshot.

This module does not import torch. `trainer.script.user_files` creates the snapshots.

A job cannot import a Python file that is created after its start, and Python processes that the
script starts do not use the snapshot. A node that joins later runs the same one, given a shared run
directory and the same source path.
"""

from __future__ import annotations

import inspect
import io
import linecache
import os
import runpy
import sys
import zipfile
from collections.abc import Callable, Sequence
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
from typing import Final, NamedTuple

import msgspec
from xxhash import xxh3_64_hexdigest

from everstep.elastic.linux.readers import Readers
from everstep.elastic.linux.system_calls import memfd_create
from everstep.elastic.run_files.redaction import is_harmless
from everstep.trainer.config.script import Script

ARCHIVE: Final = "EVERSTEP_CODE"
"""The environment variable with the path from which a process reads its parent's copy of the user's
code."""
INDEX: Final = "snapshot.json"
MAX_DIGESTS: Final = 5000
"""The number of file names and digests that fit into one etcd value, which is limited to 1.5 MiB.
"""


class Import(msgspec.Struct, frozen=True):
    """A script's import of a library such as Megatron, and what it had changed by then."""

    module: str
    names: tuple[str, ...] = ()
    variables: dict[str, str | None] = {}
    """The environment variables that it had set, or removed (None)."""
    prepended: tuple[str, ...] = ()
    """The directories that it had put at the front of `sys.path`."""
    appended: tuple[str, ...] = ()
    withheld: tuple[str, ...] = ()
    """The further variables that it had set, whose values were not stored. A rank that has
    preloaded without them notices that, and starts again without preloading."""


class Start(msgspec.Struct, frozen=True):
    """What a rank must know before it runs the script."""

    variables: dict[str, str] = {}
    """The environment variables that Megatron needs, and that the command lacks."""
    execs: int = 0
    """How often the script replaces itself with a new Python before it trains."""
    is_guessed: bool = False
    """Whether its read has failed, so that nobody knows what it imports or generates."""
    read_error: str = ""
    """How its read has failed, if it has."""


class Stamp(NamedTuple):
    """What `stat` says about a file. Even an edit that restores its mtime changes this."""

    size: int
    mtime: float
    ctime_ns: int
    inode: int

    @classmethod
    def of(cls, file: str | int) -> Stamp:
        """Return the stamp of a path or a descriptor. Raises OSError."""
        found = os.stat(file)  # noqa: PTH116
        return cls(found.st_size, found.st_mtime, found.st_ctime_ns, found.st_ino)


def read_stamped(path: str) -> tuple[Stamp, bytes]:
    """Return a file's stamp, and then its content. Raises OSError."""
    with Path(path).open("rb", buffering=0) as file:
        return Stamp.of(file.fileno()), file.readall()


class CodeSnapshot(msgspec.Struct, frozen=True):
    """A copy of the user's code at one moment."""

    entry: str
    """The script for which the snapshot was taken."""
    home: str
    """The script's directory, or the working directory if it runs as a module."""
    files: dict[str, bytes] = {}
    """The content of each file, by its absolute path."""
    folders: frozenset[str] = frozenset()
    """The directories whose Python files are all in `files`."""
    imported: dict[str, str] = {}
    """The path of each file that the job is known to import, by a name that is the same on every
    host, such as ``package/module.py``."""
    is_complete: bool = False
    """Whether the imports that the source code does not show have been added, by running the job's
    code once."""
    imports: tuple[Import, ...] = ()
    """The imports of that run which may be made before the script starts."""
    start: Start = Start()
    readers: Readers = Readers()
    """Who else could read all of the files when the snapshot was completed."""
    libraries: str = ""
    """A digest of everstep and the installed Megatron at that time."""
    stamps: dict[str, Stamp] = {}
    """The stamps that the files had when they were read."""
    read: bytes = b""
    """The result of that run, if a later start may use it (`launch.reading.last_read`)."""

    def digests(self) -> dict[str, str]:
        """Return a hash of each of the user's Python files that the job imports, by file name."""
        named = [(name, xxh3_64_hexdigest(self.files[at])) for name, at in self.imported.items()]
        digests = dict(named[:MAX_DIGESTS])
        rest = sorted(named[MAX_DIGESTS:])
        if rest:
            together = xxh3_64_hexdigest(repr(rest).encode())
            digests[f"a file beyond the first {MAX_DIGESTS}"] = together
        return digests

    def storable(self) -> CodeSnapshot:
        """Return the snapshot for a file or etcd, with the values of only harmless variables."""
        imports = []
        for each in self.imports:
            values = each.variables.items()
            kept = {name: it for name, it in values if not it or is_harmless(name, it)}
            withheld = *each.withheld, *sorted(each.variables.keys() - kept)
            imports.append(msgspec.structs.replace(each, variables=kept, withheld=withheld))
        return msgspec.structs.replace(self, imports=tuple(imports))

    @property
    def lacks_values(self) -> bool:
        """Whether the snapshot was stored without the values of some variables."""
        return any(each.withheld for each in self.imports)

    def with_values_of(self, read: Sequence[Import]) -> CodeSnapshot:
        """Fill in the withheld values from the imports of another read of the script, if any."""
        if not read or not self.lacks_values:
            return self
        known = {(each.module, each.names): each.variables for each in read}
        imports = []
        for each in self.imports:
            values = known.get((each.module, each.names), read[-1].variables)
            variables = each.variables | {it: values[it] for it in each.withheld if it in values}
            imports.append(msgspec.structs.replace(each, variables=variables, withheld=()))
        return msgspec.structs.replace(self, imports=tuple(imports))

    def archive(self) -> bytes:
        """Return the snapshot as a ZIP file, from which a user can also extract the files."""
        content = io.BytesIO()
        # Every start and every new worker would wait for compression, which saves only megabytes.
        with zipfile.ZipFile(content, "w") as archive:
            archive.writestr(INDEX, msgspec.json.encode(msgspec.structs.replace(self, files={})))
            for path, text in self.files.items():
                archive.writestr(f"files{path}", text)
        return content.getvalue()


def read_archive(path: str | Path) -> CodeSnapshot:
    """Read a snapshot from a ZIP file. Raises OSError, also if the file is damaged."""
    try:
        with zipfile.ZipFile(path) as archive:
            index = msgspec.json.decode(archive.read(INDEX), type=CodeSnapshot)
            names = (name for name in archive.namelist() if name != INDEX)
            files = {name.removeprefix("files"): archive.read(name) for name in names}
    except OSError:
        raise
    except Exception as error:  # zipfile, zlib and msgspec each have errors of their own.
        raise OSError(f"{path} is not a snapshot of a job's code: {error}") from None
    return msgspec.structs.replace(index, files=files)


class _Process:
    """This process's code snapshot, its file descriptor, and the path for other processes."""

    snapshot: CodeSnapshot | None = None
    path = ""
    descriptor: int | None = None
    held: CodeSnapshot | None = None
    """The snapshot in that file."""


def is_guessed() -> bool:
    """Return whether the job's flags were guessed, because the read of its script has failed."""
    code = current()
    return code is not None and code.start.is_guessed


def current() -> CodeSnapshot | None:
    """Return the code snapshot that this process holds or has inherited. Raises OSError."""
    if _Process.snapshot is None and (path := os.environ.get(ARCHIVE)):
        _Process.snapshot = read_archive(path)
        _Process.path = path
    return _Process.snapshot


def hold(snapshot: CodeSnapshot) -> str:
    """Keep a snapshot of the user's code for child processes, and return the path to read it at.

    The file exists only in memory, so no /tmp cleaner removes it and a killed job leaves nothing.
    """
    if snapshot is _Process.snapshot and snapshot is _Process.held:
        os.environ[ARCHIVE] = _Process.path
        return _Process.path
    release()
    _Process.descriptor = descriptor = memfd_create("code")
    with open(descriptor, "wb", closefd=False) as file:
        file.write(snapshot.archive())
    _Process.snapshot = _Process.held = snapshot
    _Process.path = os.environ[ARCHIVE] = f"/proc/{os.getpid()}/fd/{descriptor}"
    return _Process.path


def switch_to(snapshot: CodeSnapshot) -> None:
    """Import from another snapshot of the user's code from now on, in this process alone."""
    _Process.snapshot = snapshot
    # The cached finders still refer to the directories of the old snapshot.
    sys.path_importer_cache.clear()
    install()


def keep_current() -> None:
    """Note that the archive in the environment has the snapshot that this process already uses."""
    if _Process.snapshot is not None:
        _Process.path = os.environ[ARCHIVE]


def release() -> None:
    """Forget the code snapshot, so that the next job of this process reads the files on disk."""
    if _Process.descriptor is not None:
        os.close(_Process.descriptor)
    _Process.snapshot = None
    _Process.path = ""
    _Process.descriptor = None
    _Process.held = None
    os.environ.pop(ARCHIVE, None)


def environment() -> dict[str, str]:
    """Return the environment variables through which a new process inherits the code snapshot."""
    return {ARCHIVE: _Process.path} if _Process.path else {}


def source(path: str | Path) -> bytes:
    """Return a file's content from the code snapshot, or else from disk. Raises OSError."""
    kept = _kept(path)
    return Path(path).read_bytes() if kept is None else kept


def exists(path: str | Path) -> bool:
    """Return whether a file exists in the snapshot of the user's code or on disk."""
    return _kept(path) is not None or Path(path).is_file()


def script_folder(script: str) -> Path:
    """Return the directory that Python puts first on `sys.path` for a script.

    The snapshot's value is preferred, because a symlink such as ``current`` may since have been
    pointed to another release.
    """
    snapshot = current()
    is_kept = snapshot is not None and snapshot.entry == absolute(script)
    return Path(snapshot.home) if snapshot and is_kept else Path(script).resolve().parent


def absolute(path: str | Path) -> str:
    """Return a file's path in a code snapshot. Symlinks are kept, as in `__file__`."""
    # What ".." means depends on the links before it.
    above, up, below = f"{path}/".rpartition("/../")
    return os.path.abspath(f"{os.path.realpath(above + up)}/{below}" if up else path)  # noqa: PTH100


def run_command(script: Script) -> None:
    """Run a script or module with its arguments as `python` would, but from the code snapshot."""
    # This process began as `python -c`. For that frame, each `inspect.stack()` would search all
    # modules in vain, and some frameworks call it for every line that they log.
    inspect.modulesbyfile["<string>"] = ""
    sys.argv = [script.path, *script.arguments]
    sys.path.insert(0, str(Path.cwd() if script.module else script_folder(script.path)))
    if script.module:
        runpy.run_module(script.module, run_name="__main__", alter_sys=True)
    else:
        run_script(script.path)


def run_script(path: str) -> None:
    """Run a script as ``__main__``, as `runpy.run_path` does, but from the code snapshot."""
    module = ModuleType("__main__")
    before = sys.modules["__main__"]
    module.__file__ = path
    sys.modules["__main__"] = module
    _show_in_tracebacks(path)
    try:
        exec(compile(source(path), path, "exec", dont_inherit=True), vars(module))
    finally:
        sys.modules["__main__"] = before


def run_installed(path: str, main: Callable[..., None], *args: object) -> None:
    """Call a worker's `main` function, importing the user's code from the snapshot at `path`."""
    if path != _Process.path:
        release()
        os.environ[ARCHIVE] = path
    install()
    # A job that the user's code submits is another job, perhaps on another host.
    os.environ.pop(ARCHIVE, None)
    main(*args)


def install() -> None:
    """Import the user's code from this process's code snapshot, if it has one. Raises OSError."""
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
    """Make `traceback` and `inspect` show the snapshot's lines instead of those on disk."""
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
        if stamp := _stamp_if_unchanged(loader.path, kept):
            return _get_code_from_disk(_FileAsItWas(loader, kept, stamp), name)
    return compile(kept, loader.path, "exec", dont_inherit=True)


def _stamp_if_unchanged(path: str, kept: bytes) -> Stamp | None:
    snapshot = current()
    stamp = Stamp.of(path)
    if snapshot and snapshot.stamps.get(absolute(path)) == stamp:
        return stamp
    # The file may only have been touched, or be this host's copy.
    stamp, content = read_stamped(path)
    return stamp if content == kept else None


class _FileAsItWas(SourceFileLoader):
    """A loader that opens only the cached bytecode, so that no edit during the import counts."""

    def __init__(self, loader: SourceFileLoader, kept: bytes, stamp: Stamp) -> None:
        super().__init__(loader.name, loader.path)
        # The loaders of packages such as beartype compile in their own way.
        vars(self)["source_to_code"] = loader.source_to_code
        self._kept = kept
        self._stamp = stamp

    def get_data(self, path: str) -> bytes:
        return self._kept if path == self.path else super().get_data(path)

    def path_stats(self, path: str) -> dict[str, float]:
        return {"mtime": self._stamp.mtime, "size": self._stamp.size}


def _is_around_files(snapshot: CodeSnapshot, folder: str) -> bool:
    below = f"{folder.rstrip('/')}/"
    return any(f"{kept}/".startswith(below) for kept in snapshot.folders)


def _finder(folder: str) -> FileFinder:
    """Return an import finder for a directory of the code snapshot, as a `sys.path_hooks` entry."""
    snapshot = current()
    if snapshot is None or not _is_around_files(snapshot, absolute(folder)):
        raise ImportError(f"{folder} is not in the snapshot")
    return _FolderAsItWas(absolute(folder), snapshot)


class _FolderAsItWas(FileFinder):
    """An import finder that sees a directory as it was when the snapshot was taken.

    It finds modules that have since been deleted or renamed. It ignores new modules, which could
    shadow an installed package or satisfy an optional import.
    """

    def __init__(self, folder: str, snapshot: CodeSnapshot) -> None:
        super().__init__(
            folder,
            (ExtensionFileLoader, EXTENSION_SUFFIXES),
            (SourceFileLoader, SOURCE_SUFFIXES),
            (SourcelessFileLoader, BYTECODE_SUFFIXES),
        )
        self._snapshot = snapshot

    def find_spec(self, fullname: str, target: ModuleType | None = None) -> ModuleSpec | None:
        snapshot = self._snapshot
        stem = str(Path(self.path, fullname.rpartition(".")[2]))
        found = super().find_spec(fullname, target)
        if found and isinstance(found.loader, ExtensionFileLoader):
            return found
        for path in (f"{stem}/__init__.py", f"{stem}.py"):
            if path in snapshot.files:
                return spec_from_file_location(fullname, path)
        # During the trial run of a job, its script may still generate modules.
        has_run = snapshot.is_complete and not snapshot.start.is_guessed
        is_closed = has_run and self.path in snapshot.folders
        if found and not (is_closed and isinstance(found.loader, SourceFileLoader)):
            return found
        if not _is_around_files(snapshot, stem):
            return None
        namespace = ModuleSpec(fullname, None)
        namespace.submodule_search_locations = [stem]
        return namespace
