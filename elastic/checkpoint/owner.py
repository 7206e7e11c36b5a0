"""Ownership of a directory on a file system or in a bucket, without locks or a common clock.

A job has a file NAME.owner in the directory, and rewrites it every few seconds. A new job first
writes its own file and then looks for others, so if two jobs start together, at least one sees the
other. A file that does not change belongs to a job that was killed, and is removed, unless the etcd
that its second line names says otherwise. A job yields to any job that holds the directory, and to
a competing job whose name sorts first.

The file also lets the processes of one job check that they see the same directory.

A script may want to create its --save itself. So until the directory exists, the file is in a
hidden *stand-in* in the nearest directory above it that does.
"""

from __future__ import annotations

import os
import re
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass
from pathlib import Path
from uuid import uuid4

from xxhash import xxh3_64_hexdigest

from everstep.elastic.checkpoint.folder import join
from everstep.elastic.checkpoint.paths import path_of
from everstep.elastic.linux.file_systems import raising_only_outages, refresh_names
from everstep.elastic.linux.threads import Beats, heartbeat

SUFFIX = ".owner"
RENEW_SECONDS = 3.0
STALE = 4
"""The number of times that a job may fail to refresh its lock on the checkpoint directory before
another job may take the directory over."""
CLAIMS = "claims"
HOLDS = "holds"
_CONTENT = re.compile(rf"({CLAIMS}|{HOLDS}) [0-9a-f]{{32}} |\Z")
"""How an owner file begins, unlike a user's file with that suffix. It is empty during a rewrite."""


class FolderTaken(ValueError):
    """Another running job owns the directory. The message names that job."""


@dataclass(frozen=True, slots=True)
class Owner:
    """A job's exclusive claim on the directory `folder`, which keeps other jobs from writing there.

    `name` is the same in all processes of the job, and `who` describes the job in messages. A
    directory that cannot be written or read counts as unclaimed, so a storage error does not end
    the job.
    """

    folder: str
    name: str
    who: str
    address: Callable[[str], str] | None = None
    """Given the file's path, returns one line that says where to ask whether the job runs
    (`elastic.store.job_address`)."""

    @property
    def path(self) -> str:
        """The path or URL at which the job's owner file belongs now."""
        place = next(_stand_ins(self.folder), "") if _is_absent(self.folder) else ""
        return join(place or self.folder, self.name + SUFFIX)

    def write(self, state: str = CLAIMS) -> bool:
        """Rewrite the owner file, and return whether that succeeded."""
        own = self.path
        with suppress(OSError, UnicodeError):
            # A mount that cannot change a file in place gets a new one.
            with raising_only_outages(), Path(own).open("r+b", buffering=0) as file:
                _overwrite(file.fileno(), self._content(state, self._address_line(own)))
                return True
            path = path_of(own)
            path.parent.mkdir(parents=True, exist_ok=True)
            try:
                path.write_bytes(self._content(state, self._address_line(own)))
            except OSError:
                # The next job would wait for the owner of an empty file.
                if not path.stat().st_size:
                    self.remove()
                raise
            self._leave_stand_ins(but=own)
            return True
        return False

    def _address_line(self, path: str) -> str:
        return self.address(path) if self.address else ""

    def _content(self, state: str, address: str) -> bytes:
        return f"{state} {uuid4().hex} {self.who}\n{address}".encode()

    def remove(self) -> None:
        """Remove the owner file."""
        with suppress(OSError):
            path_of(self.folder, self.name + SUFFIX).unlink()
        self._leave_stand_ins()

    def _leave_stand_ins(self, but: str = "") -> None:
        for place in _stand_ins(self.folder):
            if (path := join(place, self.name + SUFFIX)) != but:
                with suppress(OSError):
                    Path(path).unlink()
                    Path(place).rmdir()

    def is_missing(self) -> bool:
        """Return whether the owner file stays missing for longer than a rewrite may take."""
        for _ in _polls():
            # NFS may still deny that the script has made the directory to which the file has moved.
            for place in _stand_ins(self.folder):
                refresh_names(Path(place).parent)
            found = _owner_files(self.folder)
            if found is None or self.name in found:
                return False
        return True

    def claim(
        self, notify: Callable[[str], None], runs_at: Callable[[str, str], bool] = lambda *_: False
    ) -> None:
        """Wait until no other job owns the directory, and take it.

        Raises FolderTaken if another job is alive, as its file shows or as `runs_at` says of its
        address and its file's path. This job's owner file is not removed then.
        """

        def runs(name: str) -> bool:
            paths = (join(place, name + SUFFIX) for place in _stand_ins(self.folder))
            path = next(filter(os.path.exists, paths), join(self.folder, name + SUFFIX))
            return runs_at(_address(before[name]), path)

        self.write()
        before = self._others(if_unreadable={})
        # A dead job's hosts may take seconds not to answer, so they are asked during the wait.
        asking = ThreadPoolExecutor(thread_name_prefix="owner")
        answers = {name: asking.submit(runs, name) for name in before}
        asking.shutdown(wait=False)
        if before:
            seconds = STALE * RENEW_SECONDS
            notify(
                f"Another job has used {self.folder}. Waiting up to {seconds:g} s to see whether "
                "that job is still running."
            )
        for _ in _polls():
            now = self._others(if_unreadable=before)
            for name, text in before.items():
                holds = (now.get(name) or text).startswith(HOLDS)
                if now.get(name) != text and (holds or (name in now and name < self.name)):
                    if name not in now and self._is_held():
                        # Another process of this job has already removed the stale file.
                        return
                    raise self._taken_by(now.get(name) or text)
            if not before.keys() & now.keys():
                break
            self.write()
        for name, text in before.items():
            # The job may have ended since its first answer.
            if answers[name].result() and runs(name):
                raise self._taken_by(text)
            Owner(self.folder, name, "").remove()
        self.write(HOLDS)

    def _taken_by(self, text: str) -> FolderTaken:
        return FolderTaken(
            f"{self.folder} is in use by {_who(text)}, and each job would delete the other's "
            "files. Give this job its own directory."
        )

    def renewed(self) -> AbstractContextManager[None]:
        """Periodically rewrite the owner file for the duration of the `with` block.

        A background thread does the writing, so slow storage never delays the caller.
        """
        # A late rewrite would bring back the file after its removal.
        return heartbeat("owner", self._rewrites(), RENEW_SECONDS, join_seconds=RENEW_SECONDS)

    def _rewrites(self) -> Beats:
        while True:
            yield
            self.write(HOLDS)
            # Each open would cost the file server. A URL fails here, and is written above.
            with suppress(OSError):
                yield from self._rewrites_while_open()

    def _rewrites_while_open(self) -> Beats:
        descriptor = os.open(self.path, os.O_RDWR)
        try:
            address = self._address_line(self.path)
            while True:
                yield
                _overwrite(descriptor, self._content(HOLDS, address))
                if not os.path.samestat(os.fstat(descriptor), Path(self.path).stat()):
                    return
        finally:
            # An error here would take the place of the heartbeat's end.
            with suppress(OSError):
                os.close(descriptor)

    def _is_held(self) -> bool:
        return any(
            (_owner_files(self.folder) or {}).get(self.name, "").startswith(HOLDS) for _ in _polls()
        )

    def _others(self, *, if_unreadable: dict[str, str]) -> dict[str, str]:
        owners = _owner_files(self.folder)
        if owners is None:
            return if_unreadable
        return {name: text for name, text in owners.items() if name != self.name}


def _overwrite(descriptor: int, content: bytes) -> None:
    """Rewrite a file without emptying it first, since a stall or a full quota would leave it so."""
    os.pwrite(descriptor, content, 0)
    if os.fstat(descriptor).st_size > len(content):
        os.ftruncate(descriptor, len(content))
    # NFS and FUSE send their cached writes at every close.
    os.close(os.dup(descriptor))


def _who(text: str) -> str:
    return text.partition("\n")[0].split(" ", 2)[-1].strip() or "another job"


def _address(text: str) -> str:
    # A job that only claims the directory may be waiting for this one.
    return text.partition("\n")[2] if text.startswith(HOLDS) else ""


def _stand_ins(folder: str) -> Iterator[str]:
    """Yield where the owner files of a directory may be until it exists, nearest first."""
    path = Path(folder)
    for above in path.parents if path.is_absolute() else ():
        # This also keeps an automounter from searching for the name.
        if os.access(above, os.W_OK):
            name = xxh3_64_hexdigest(os.fsencode(path.relative_to(above)))
            yield str(above / f".everstep-lock-{name}")


def _is_absent(folder: str) -> bool:
    try:
        Path(folder).stat()
    except OSError as error:
        return isinstance(error, FileNotFoundError)
    return False


def _owner_files(folder: str) -> dict[str, str] | None:
    """Return the text of each owner file by owner name, or None if they cannot be read."""
    found: dict[str, str] = {}
    # In this order, a file that moves is seen at least once.
    for place in reversed([folder, *_stand_ins(folder)]):
        if (texts := _owner_files_in(place)) is None and place == folder:
            return None
        found |= texts or {}
    return found


def _owner_files_in(folder: str) -> dict[str, str] | None:
    found = {}
    try:
        for path in path_of(folder).iterdir():
            if (name := path.name).endswith(SUFFIX):
                with suppress(FileNotFoundError, IsADirectoryError):
                    text = path.read_bytes().decode(errors="replace")
                    if _CONTENT.match(text):
                        found[name.removesuffix(SUFFIX)] = text
    except (FileNotFoundError, NotADirectoryError):
        return {}
    except OSError:
        return None
    return found


def _polls() -> Iterator[None]:
    """Yield at once and then repeatedly, for as long as rewriting an owner file may take."""
    for _ in range(10 * STALE):
        yield
        time.sleep(RENEW_SECONDS / 10)
