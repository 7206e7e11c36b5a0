"""Sees what a rank's Python code and `torch.save` write, and what it leaves to the background."""

from __future__ import annotations

import os
import re
import stat
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import cache, partial
from pathlib import Path
from typing import Any, Final
from unittest.mock import patch

import psutil
import torch.serialization

from everstep.elastic.checkpoint.paths import is_in_bucket, path_of
from everstep.elastic.checkpoint.storage_client import is_calling
from everstep.elastic.linux.processes import has_ended
from everstep.trainer.features.checkpoints.save_files.own_files import Moment
from everstep.trainer.script.file_changes import WRITING

_NEW_PROCESS: Final = {"subprocess.Popen", "os.fork", "os.posix_spawn"}
_KNOWN_THREAD: Final = re.compile(r"delete_checkpoint|remove_iter_ckpts|^(tidying|listing)$")
"""Megatron's retention, and everstep's own work after a save."""
_IDLE: Final = dict[str, object]().get


class _AuditHook:
    """Python cannot remove an audit hook, so between saves this one is a lookup in C."""

    __call__: Any = _IDLE


@cache
def _install() -> None:
    sys.addaudithook(_AuditHook())


class FileWrites:
    """The writes of all threads, from now until `stop`. Set `moment` as the iteration proceeds."""

    def __init__(self) -> None:
        self.moment = Moment.BESIDE_CALL
        self.entries: set[str] = set()
        """The keys of the state dicts that were saved as a checkpoint."""
        self._written: dict[str, Moment] = {}
        self._appended = dict.fromkeys(_open_for_writing(), self.moment)
        self._copies: dict[str, str] = {}
        self._threads = set(threading.enumerate())
        self._bystanders: set[threading.Thread] = set()
        """The other threads that were running when the call that saves began."""
        self.of_bystanders: set[Path] = set()
        """The files that those have written."""
        self._helpers: set[threading.Thread] = set()
        """The threads that the call has started. Whatever they write belongs to it."""
        self._children: set[psutil.Process] | None = None
        self._running: list[Callable[[], bool]] = []
        self._patches = ExitStack()
        self.is_on = False
        self.start()

    def start(self) -> None:
        """Begin to watch, or do so again after `stop`."""
        self.is_on = True
        _install()
        self._patches.enter_context(patch.object(_AuditHook, "__call__", self._audit))
        # torch.save opens its file in C++. It stays itself, as an asynchronous save may pickle it.
        self._before("_open_zipfile_writer", self._note)
        self._before("_save", self.note_state_dict)

    def stop(self) -> None:
        """Stop watching. Calling it again does nothing."""
        self.is_on = False
        self._patches.close()

    @contextmanager
    def in_call(self) -> Iterator[None]:
        """Treat the `with` block as the call that saves."""
        before = set(threading.enumerate())
        self._bystanders = before - {threading.current_thread()}
        self.moment = Moment.IN_CALL
        yield
        started = set(threading.enumerate()) - before
        self._helpers = {it for it in started if not _KNOWN_THREAD.search(it.name)}
        self.moment = Moment.BESIDE_CALL

    def join_helpers(self) -> None:
        """Wait for the threads that the call has started, which may never end."""
        for thread in self._helpers:
            thread.join()

    def note_state_dict(self, saved: object) -> None:
        """Keep the keys of what is being saved, if that is a checkpoint."""
        if isinstance(saved, dict) and "checkpoint_version" in saved:
            self.entries.update(map(str, saved))

    def files(self, is_harmless: Callable[[Path], bool]) -> Iterator[tuple[Path, Moment]]:
        """Yield the files written anew. Copies of old or harmless ones are unrelated."""
        for name, moment in self._written.copy().items():
            with suppress(KeyError, OSError):
                source = path_of(self._copies[name]).resolve()
                is_old = source.stat().st_mtime < psutil.Process().create_time()
                if is_old or is_harmless(source):
                    moment = Moment.UNRELATED
            yield path_of(name), moment

    def appended(self) -> Iterator[tuple[Path, Moment]]:
        """Yield the files that were only continued, as logs are."""
        for name, moment in self._appended.copy().items():
            if name not in self._written:
                yield path_of(name), moment

    def find_background_work(self) -> None:
        """Note the threads and child processes that were started with the save, and still run."""
        threads = set(threading.enumerate()) - self._threads
        self._running = [it.is_alive for it in threads if not _KNOWN_THREAD.search(it.name)]
        if self._children is not None:
            children = set(psutil.Process().children()) - self._children
            self._running += [partial(_is_running, child) for child in children]

    def has_work_ended(self) -> bool:
        """Return whether any of these has ended since `forget_ended_work`."""
        return not all(is_running() for is_running in self._running)

    def forget_ended_work(self) -> None:
        """Stop asking after the background work whose files are about to be listed."""
        self._running = [is_running for is_running in self._running if is_running()]

    def _before(self, name: str, note: Callable[[Any], None]) -> None:
        plain: Any = getattr(torch.serialization, name, None)

        def noted(first: Any, *args: Any, **kwargs: Any) -> Any:
            note(first)
            return plain(first, *args, **kwargs)

        if plain is not None:
            self._patches.enter_context(patch.object(torch.serialization, name, noted))

    def _audit(self, event: str, args: tuple[Any, ...]) -> None:
        if event == "open" and args[2] & WRITING:
            if is_calling() and not is_in_bucket(args[0]):
                return
            self._note(args[0], appends=bool(args[2] & os.O_APPEND))
        elif event == "os.rename" and _name_of(args[0]) in self._written:
            self._note(args[1])
        elif event == "shutil.copyfile":
            self._copies[_name_of(args[1])] = _name_of(args[0])
        elif event in _NEW_PROCESS and self._children is None:
            self._children = set(psutil.Process().children())

    def _note(self, file: object, *, appends: bool = False) -> None:
        files = self._appended if appends else self._written
        name = _name_of(file)
        if name and files.get(name) is not Moment.IN_CALL:
            thread = threading.current_thread()
            files[name] = Moment.IN_CALL if thread in self._helpers else self.moment
            if thread in self._bystanders:
                self.of_bystanders.add(path_of(name))


def _name_of(file: object) -> str:
    """Return the absolute path or URL of a file, or "" for a descriptor or a buffer."""
    if isinstance(file, str) and is_in_bucket(file):
        return file
    # An error here would be raised in the script.
    with suppress(OSError):
        if isinstance(file, str | bytes | os.PathLike):
            return os.path.abspath(os.fsdecode(file))  # noqa: PTH100
    return ""


def _open_for_writing() -> Iterator[str]:
    for link in Path("/proc/self/fd").iterdir():
        with suppress(OSError):
            # The link has the permissions with which its file was opened.
            if not link.lstat().st_mode & stat.S_IRUSR:
                yield str(link.readlink())


def _is_running(child: psutil.Process) -> bool:
    return not has_ended(f"/proc/{child.pid}")
