"""Keeps a script from affecting anything outside its process, while it pretends to be a rank.

The script reads the real files, but its output and its changes to files are discarded. What cannot
be discarded, such as a connection or another program, is refused before it happens. Temporary files
are exempt, and so are compilers, whose caches on disk serve the node's later processes too.

This guards against ordinary scripts, and is no sandbox: Python does not see what native code does.
That is why a spare runs the script only with megatron.warm_up=script.
The module does not import torch.
"""

from __future__ import annotations

import _posixshmem  # type: ignore[import-not-found]
import multiprocessing.spawn
import os
import re
import shlex
import sys
import tempfile
import threading
import traceback
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, suppress
from importlib.machinery import SourceFileLoader
from importlib.util import find_spec
from pathlib import Path
from types import FrameType
from typing import Any, Final, NoReturn
from unittest.mock import patch

import psutil

from everstep.elastic.linux.system_calls import memfd_create
from everstep.elastic.run_files.output import STDERR, STDOUT
from everstep.trainer.base import unwinding
from everstep.trainer.script.file_changes import WRITING, changed_paths
from everstep.trainer.script.file_view import FileView, Plain

_COMPILER: Final = re.compile(
    r"(torch\._(inductor|dynamo|functorch)|triton|transformer_engine|cutlass|tilelang)\b"
)
_ACTS_FOR_CALLER: Final = sys.stdlib_module_names | {"everstep", "filelock", "setuptools"}
_ONLY_ASKS: Final = re.compile(
    r"(\S*/)?(git (-C \S+ )?(rev-parse|describe|log|show|version)\b[^;&|>`$\n]*"
    r"|nvidia-smi( (-L|-q|topo -m|--(query|format|id)[\w=,.-]*))*"
    r"|ldconfig -p|lscpu|hostname|uname( -\w)?|file -b \S+|\S+ --version|nvcc -V)"
)
"""The commands with which scripts and libraries learn about their code and their machine."""
_NATIVE_CLIENTS: Final = frozenset(
    {"h5py", "tables", "netCDF4", "lmdb", "mpi4py", "psycopg", "psycopg2", "MySQLdb", "pycurl"}
)
"""Common packages that write or send where Python cannot see it."""
_DISCARDED: Final = "discarded "
"""The start of the name of a file in memory that stands in for a real one."""


class Refused(BaseException):
    """Ends a script that cannot run alone. A script's own handlers do not catch it."""


class _Thread(threading.local):
    is_opening = False


class Isolation(FileView):
    """Isolates this process and its forks, from its creation until `end`.

    `refusal` says what the script was first kept from doing, even if another thread tried it.
    It names the script as `actor`.
    """

    shows_changes = False

    def __init__(self, actor: str) -> None:
        self._actor = actor
        self.refusal = ""
        self._thread = _Thread()
        self._undo = ExitStack()
        self._earlier_threads = {*threading.enumerate()}
        # The directory is not settled yet, since the script may set TMPDIR.
        self._undo.enter_context(patch.object(tempfile, "tempdir", tempfile.tempdir))
        self._temporary_roots = {_real(tempfile.gettempdir()), _real("/dev/shm")}
        self._temporary: set[Path] = set()
        # These stay alive, because Dynamo remembers the built-in functions by their ids.
        self._replacements: list[Plain] = []
        self._discard_output()
        self.install()
        # Unlike a fork, such a process would not be isolated.
        self.forbid(multiprocessing.spawn, "get_preparation_data", "spawns a Python process")
        for name in "shm_open", "shm_unlink":
            self.forbid(_posixshmem, name, "uses shared memory")
        sys.addaudithook(self._audit)

    def check_imports(self, modules: Iterable[str]) -> None:
        """Refuse the modules that cannot be isolated."""
        for name in filter(find_spec, _NATIVE_CLIENTS.intersection(modules)):
            self.refuse(f"imports {name}, whose writes everstep cannot discard")

    def end(self) -> None:
        """Let the process act again. Raises Refused if the isolation may have left a trace."""
        if self.refusal:
            raise Refused(self.refusal)
        self._check_open_files()
        self._check_threads()
        self._undo.close()
        self.is_active = False

    def refuse(self, deed: str) -> NoReturn:
        """End the script, which does `deed`."""
        self.refusal = self.refusal or f"{self._actor} {deed}"
        unwinding.leave(Refused(self.refusal))

    def forbid(self, owner: object, name: str, deed: str) -> None:
        """Refuse the calls of a function or method until `end`."""
        self.replace(owner, name, lambda *_, **__: self.refuse(deed))

    def may_change(self, path: Any, folder: int | None = None) -> bool:
        """Return whether the caller may change a file. `folder` is a call's `dir_fd`."""
        if isinstance(path, int):
            return True
        real = _real(path, folder)
        is_temporary = not self._temporary.isdisjoint((real, *real.parents))
        is_bytecode = "__pycache__" in real.parts or ".pyc" in real.suffixes
        return is_temporary or is_bytecode or _is_compiling()

    def _check_open_files(self) -> None:
        for link in Path("/proc/self/fd").iterdir():
            with suppress(FileNotFoundError):
                found = re.match(rf"/memfd:{_DISCARDED}(.*) \(deleted\)", str(link.readlink()))
                # What the real rank writes there would be lost.
                if found and int(link.name) > STDERR:
                    self.refuse(f"keeps {found[1]} open")

    def _check_threads(self) -> None:
        """Refuse a library's new thread, which may yet deliver what the script has logged."""
        for thread in {*threading.enumerate()} - self._earlier_threads:
            frame = sys._current_frames().get(thread.ident or 0)
            for module in _actors(frame) if frame else ():
                if not (_COMPILER.match(module) or module.startswith("tqdm.")):
                    self.refuse(f"leaves a thread of {module} running")

    def _discard_output(self) -> None:
        _flush_output()
        for stream in STDOUT, STDERR:
            real = os.dup(stream)
            stand_in = _stand_in_for("its output")
            os.dup2(stand_in, stream)
            os.close(stand_in)
            self._undo.callback(os.close, real)
            self._undo.callback(os.dup2, real, stream)
        self._undo.callback(_flush_output)

    def _put(self, owner: object, name: str, function: Plain) -> None:
        self._replacements.append(function)
        self._undo.enter_context(patch.object(owner, name, function))

    def for_writing(self, path: Any, folder: int | None = None, **_: bool) -> Any:
        return path if self.may_change(path, folder) else None

    def _open_file(self, plain: Plain, *args: Any, **kwargs: Any) -> Any:
        # Python's audit event names the real file, before `_open` replaces it.
        before = self._thread.is_opening
        self._thread.is_opening = True
        try:
            return super()._open_file(plain, *args, **kwargs)
        finally:
            self._thread.is_opening = before

    def _open(self, plain: Plain, path: Any, flags: int, *args: Any, **kwargs: Any) -> Any:
        folder = kwargs.get("dir_fd")
        has_name = flags & os.O_TMPFILE != os.O_TMPFILE
        if flags & WRITING and has_name and not self.may_change(path, folder):
            if _is_within("filelock"):
                return self._private_lock()
            real = _real(path, folder)
            reads = flags & os.O_RDWR and not flags & (os.O_TRUNC | os.O_APPEND)
            if reads and real.is_file() and real.stat().st_size:
                self.refuse(f"edits {real}")
            if real != Path(os.devnull):
                return _stand_in_for(str(real))
        return plain(path, flags, *args, **kwargs)

    def _private_lock(self) -> int:
        """Open a lock file that delays no rank. `filelock` rejects one that has no name."""
        descriptor, name = tempfile.mkstemp(".lock", dir="/dev/shm")
        self._undo.callback(os.unlink, name)
        return descriptor

    def _remove(self, plain: Plain, path: Any, *, dir_fd: int | None = None) -> None:
        self.change(plain, path, dir_fd=dir_fd)

    def _rename(self, plain: Plain, source: Any, target: Any, *args: Any, **kwargs: Any) -> None:
        folder = kwargs.get("dst_dir_fd", kwargs.get("dir_fd"))
        if self.may_change(source, kwargs.get("src_dir_fd")) and self.may_change(target, folder):
            plain(source, target, *args, **kwargs)

    def _link(self, plain: Plain, source: Any, path: Any, *args: Any, **kwargs: Any) -> None:
        self._rename(plain, source, path, *args, **kwargs)

    def _audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        # Python cannot remove an audit hook.
        if not self.is_active:
            return
        match event:
            case "tempfile.mkstemp" | "tempfile.mkdtemp":
                if (path := _real(arguments[0])).parent in self._temporary_roots:
                    self._temporary.add(path)
            case "socket.connect" | "socket.sendto" | "socket.sendmsg" | "socket.bind":
                self._check_address(arguments[1])
            case "subprocess.Popen" | "os.posix_spawn" | "os.exec":
                self._check_command([*map(os.fsdecode, arguments[1])])
            case "os.system":
                self._check_command(["/bin/sh", "-c", os.fsdecode(arguments[0])])
            case "os.kill" | "os.killpg" if arguments[1] and not _is_own_process(arguments[0]):
                self.refuse(f"sends a signal to process {arguments[0]}")
            case "sqlite3.connect" if arguments[0] != ":memory:":
                self._check_change(arguments[0])
            case "import":
                self.check_imports(arguments[:1])
            case "os.mkdir" if sys._getframe(1).f_code is SourceFileLoader.set_data.__code__:
                # With PYTHONPYCACHEPREFIX, the folders for bytecode have the names of the sources'.
                pass
            # `rmtree` removes each file through `os`.
            case _ if event != "shutil.rmtree" and not (self.is_at_work or self._thread.is_opening):
                for changed in changed_paths(event, arguments):
                    self._check_change(changed)

    def _check_change(self, path: Any) -> None:
        if not self.may_change(path):
            self.refuse(f"changes {_real(path)} in a way that everstep cannot discard")

    def _check_address(self, address: Any) -> None:
        if isinstance(address, tuple) and address[1]:
            if _is_within("huggingface_hub"):
                # It then takes the tokenizer from its cache.
                raise ConnectionRefusedError("A spare warms up without the network.")
            self.refuse(f"uses the network ({address[0]}:{address[1]})")
        elif isinstance(address, str | bytes):
            # A data loader's workers have their sockets in a temporary directory.
            name = os.fsdecode(address).replace("\0", "@")
            if not (name.startswith("@listener-") or "/pymp-" in name or self.may_change(name)):
                self.refuse(f"uses the socket {name}")

    def _check_command(self, words: list[str]) -> None:
        line = words[2] if words[:2] == ["/bin/sh", "-c"] else shlex.join(words)
        if not (_ONLY_ASKS.fullmatch(line) or _is_compiling() or _is_within("ctypes.util")):
            # The arguments may hold a secret.
            self.refuse(f"runs {line.partition(' ')[0]}")


def _stand_in_for(name: str) -> int:
    # The kernel limits the name to 249 bytes.
    return memfd_create(_DISCARDED + name.encode("ascii", "replace").decode()[-200:])


def _flush_output() -> None:
    sys.stdout.flush()
    sys.stderr.flush()


def _real(path: Any, folder: int | None = None) -> Path:
    start = "" if folder is None else f"/proc/self/fd/{folder}"
    return Path(os.path.realpath(Path(start, os.fsdecode(path))))


def _modules(frame: FrameType) -> Iterator[str]:
    """Return the modules of a stack, from the innermost to the outermost."""
    return (str(each.f_globals.get("__name__")) for each, _ in traceback.walk_stack(frame))


def _actors(frame: FrameType) -> Iterator[str]:
    """Yield the modules of a stack, except for those that only do what their caller asks."""
    for module in _modules(frame):
        if module.partition(".")[0] not in _ACTS_FOR_CALLER and module != "torch.utils._filelock":
            yield module


def _is_within(package: str) -> bool:
    return any(module.startswith(package) for module in _modules(sys._getframe()))


def _is_compiling() -> bool:
    return bool(_COMPILER.match(next(_actors(sys._getframe()), "")))


def _is_own_process(pid: int) -> bool:
    return pid == os.getpid() or any(pid == it.pid for it in psutil.Process().children(True))
