"""Injected faults of a job's storage: a full disk, read errors and stalls.

Like real trouble with a file system, such a fault is shared by all processes and outlives them. It
is therefore a file in the run directory, which the first rank to reach the fault's step creates.
Ranks, agents and controllers apply it in an audit hook, so it hits every file that Python opens,
whether for Megatron, torch or everstep. A process has no hook until it learns of such a fault.
"""

from __future__ import annotations

import errno
import os
import sys
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from fnmatch import fnmatch
from pathlib import Path
from typing import Any, ClassVar, Final
from uuid import uuid4

import msgspec

from everstep.elastic.faults.injection import FOLDER
from everstep.elastic.faults.schema import Component, ComponentTarget, Fault, FaultInjection

JOURNALS: Final = ("journal.jsonl", "steps.jsonl")
ERRORS: Final = {FaultInjection.DISK_FULL: errno.ENOSPC, FaultInjection.DISK_UNREADABLE: errno.EIO}
POLL_SECONDS: Final = 0.25


class _Fired(msgspec.Struct, frozen=True):
    """A storage fault that fired at the time `at` on the job's clock."""

    kind: FaultInjection
    component: Component
    at: float
    seconds: float | None
    count: int
    """The number of times that the fault hits in the whole job, or 0 for no limit."""
    pattern: str

    def has_expired(self, now: float) -> bool:
        is_time_per_file = self.kind is FaultInjection.DISK_SLOW and self.count
        return not is_time_per_file and self.seconds is not None and now >= self.at + self.seconds

    def hits(self, component: Component, name: str, *, writes: bool) -> bool:
        spared = FaultInjection.DISK_UNREADABLE if writes else FaultInjection.DISK_FULL
        is_target = component is self.component and fnmatch(name, self.pattern)
        return is_target and self.kind is not spared


class StorageFaults:
    """The storage faults of the job that runs in `run_dir`, and has its checkpoints in `save`."""

    # On one machine, the controller and all agents may share a process.
    _hooked: ClassVar[set[Path]] = set()

    def __init__(self, run_dir: Path, save: str | None, now: Callable[[], float]) -> None:
        self._run_dir = run_dir.absolute()
        self._save = save
        self._now = now
        self._folder = self._run_dir / FOLDER / "storage"

    def start(self, faults: Iterable[Fault]) -> None:
        """Expose this process to the scheduled `faults`, and to those that are already active."""
        if any(fault.targets_storage for fault in faults) or self._active():
            self._install()

    def expect(self, fault: Fault) -> None:
        """Expose this process to a newly injected fault, if it targets the storage."""
        if fault.targets_storage:
            self._install()

    def fire(self, fault: Fault) -> bool:
        """Activate a fault for the whole job. Return False if another process has done so."""
        assert isinstance(fault.target, ComponentTarget)
        fired = _Fired(
            fault.kind,
            fault.target.component,
            self._now(),
            fault.argument("seconds"),
            int(fault.argument("count") or 0),
            fault.text("pattern") or "*",
        )
        self._folder.mkdir(parents=True, exist_ok=True)
        (partial := self._folder / f"{uuid4().hex}.partial").write_bytes(msgspec.json.encode(fired))
        try:
            os.link(partial, self._folder / f"{fault.id}.json")
        except FileExistsError:
            return False
        finally:
            partial.unlink()
        return True

    def heal(self) -> dict[int, str]:
        """End all active faults, and return a description of each by its number."""
        active = self._active()
        for number in active:
            (self._folder / f"{number}.healed").touch()
        return {number: f"{one.kind} of the {one.component}" for number, one in active.items()}

    def _install(self) -> None:
        if self._folder in self._hooked:
            return
        self._hooked.add(self._folder)
        saves = _prefixes(self._save) if self._save else ()
        runs = _prefixes(self._run_dir)
        # If the run directory is inside --save, its files are still not checkpoints.
        spared = _prefixes(self._folder) + tuple(
            run for run in runs if run.startswith(saves) and run not in saves
        )

        def audit(event: str, given: tuple[Any, ...]) -> None:
            if event != "open" or isinstance(given[0], int) or given[2] & os.O_DIRECTORY:
                return
            path = os.path.abspath(os.fsdecode(given[0]))  # noqa: PTH100
            writes = bool(given[2] & (os.O_WRONLY | os.O_RDWR))
            if path.endswith(JOURNALS):
                # The leader reaches its directory through /proc.
                if writes and os.path.realpath(path).startswith(runs):
                    self._apply(Component.JOURNAL, Path(path), writes=True)
            elif path.startswith(saves) and not path.startswith(spared):
                self._apply(Component.CHECKPOINTS, Path(path), writes=writes)

        sys.addaudithook(audit)

    def _apply(self, component: Component, path: Path, *, writes: bool) -> None:
        for number, fired in self._active().items():
            if not fired.hits(component, path.name, writes=writes) or path.is_dir():
                continue
            if fired.count and not self._claim_hit(number, fired.count):
                continue
            if code := ERRORS.get(fired.kind):
                raise OSError(code, f"{os.strerror(code)} (injected fault {number})", str(path))
            until = (self._now() if fired.count else fired.at) + (fired.seconds or 0.0)
            while (left := until - self._now()) > 0 and f"{number}.healed" not in self._names():
                time.sleep(min(left, POLL_SECONDS))

    def _claim_hit(self, number: int, count: int) -> bool:
        used = sum(name.startswith(f"{number}.hit") for name in self._names())
        for hit in range(used + 1, count + 1):
            with suppress(FileExistsError):
                (self._folder / f"{number}.hit{hit}").touch(exist_ok=False)
                return True
        return False

    def _active(self) -> dict[int, _Fired]:
        active = {}
        names = self._names()
        for name in sorted(name for name in names if name.endswith(".json")):
            with suppress(OSError, ValueError):
                number = int(name.removesuffix(".json"))
                fired = msgspec.json.decode((self._folder / name).read_bytes(), type=_Fired)
                ends = {f"{number}.healed", f"{number}.hit{fired.count}"}
                if not (ends & names or fired.has_expired(self._now())):
                    active[number] = fired
        return active

    def _names(self) -> set[str]:
        # NFS caches that a file is missing until its directory is opened.
        with suppress(OSError):
            return {path.name for path in self._folder.iterdir()}
        return set()


def _prefixes(folder: str | Path) -> tuple[str, ...]:
    """Return how the paths in a directory begin, with and without resolving symbolic links."""
    return tuple(f"{spell(folder)}/" for spell in (os.path.abspath, os.path.realpath))
