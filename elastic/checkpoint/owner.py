"""Whose a folder is, on any file system that fsspec knows, without locks or a common clock.

A job has a file NAME.owner in the folder, which it writes anew every few seconds. One that comes
first writes its own, and then looks for others: so of two that come at once, at least one sees the
other. A file that does not change is of a job that was killed, and is removed. A job gives way to
one that holds the folder, and to one that also claims it and has the lower name.

The file also shows the processes of one job that they see the same folder.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from uuid import uuid4

from everstep.elastic.checkpoint.folder import join, open_location, read_file

SUFFIX = ".owner"
RENEW_SECONDS = 3.0
STALE = 4
"""Renewals that a job may miss."""
CLAIMS, HOLDS = "claims", "holds"


class FolderTaken(ValueError):
    """Another job that lives has the folder; the message names it."""


@dataclass(frozen=True, slots=True)
class Owner:
    """A job as the owner of `folder`: `name` is the same in all of its processes, and `who` is for
    people. A folder that cannot be written or read is nobody's: no job ends for that."""

    folder: str
    name: str
    who: str

    @property
    def path(self) -> str:
        """Path or URL of its file."""
        return join(self.folder, self.name + SUFFIX)

    def write(self, state: str = CLAIMS) -> bool:
        """Write its file anew; returns whether that worked."""
        with suppress(Exception):  # Each adapter of fsspec has its own.
            files, path = open_location(self.path)
            files.makedirs(path.rpartition("/")[0], exist_ok=True)
            files.pipe_file(path, f"{state} {uuid4().hex} {self.who}\n".encode())
            return True
        return False

    def remove(self) -> None:
        """Remove its file."""
        with suppress(Exception):
            files, path = open_location(self.path)
            files.rm_file(path)

    def is_missing(self) -> bool:
        """Whether the folder lacks its file, also after the time in which that is written anew."""
        return all(
            (found := _all(self.folder)) is not None and self.name not in found for _ in _looks()
        )

    def claim(self, notify: Callable[[str], None]) -> None:
        """Return once no other job has the folder. Raises FolderTaken; its file stays then."""
        self.write()
        before = self._others()
        if before:
            seconds = STALE * RENEW_SECONDS
            notify(f"{self.folder} was another job's: waiting {seconds:g} s for a sign of it")
        for _ in _looks():
            now = self._others()
            for name, text in before.items():
                holds = (now.get(name) or text).startswith(HOLDS)
                if now.get(name) != text and (holds or (name in now and name < self.name)):
                    if name not in now and self._is_held():
                        # Another process of this job was first, and has removed it.
                        return
                    who = (now.get(name) or text).split(" ", 2)[-1].strip() or "another job"
                    raise FolderTaken(
                        f"{self.folder} is in use by {who}, and each would remove the other's "
                        "files; give this job a folder of its own"
                    )
            if not before.keys() & now.keys():
                break
            self.write()
        for name in before:
            Owner(self.folder, name, "").remove()
        self.write(HOLDS)

    @contextmanager
    def renewed(self) -> Iterator[None]:
        """Keep its file fresh within the block, which never waits for the folder."""
        over = threading.Event()

        def renew() -> None:
            while not over.wait(RENEW_SECONDS):
                self.write(HOLDS)

        thread = threading.Thread(target=renew, name="owner", daemon=True)
        thread.start()
        try:
            yield
        finally:
            over.set()
            thread.join(RENEW_SECONDS)

    def _is_held(self) -> bool:
        return any((_all(self.folder) or {}).get(self.name, "").startswith(HOLDS) for _ in _looks())

    def _others(self) -> dict[str, str]:
        return {name: text for name, text in (_all(self.folder) or {}).items() if name != self.name}


def check_sole(folder: str) -> None:
    """Raises FolderTaken if two jobs hold the folder: one took it while the other stood still."""
    holders = [text for text in (_all(folder) or {}).values() if text.startswith(HOLDS)]
    if len(holders) > 1:
        names = " and ".join(text.split(" ", 2)[-1].strip() for text in holders)
        raise FolderTaken(f"{names} both use it; end one, and remove its file *{SUFFIX} there")


def _all(folder: str) -> dict[str, str] | None:
    """The files of all owners by their names; None: they cannot be read."""
    found = {}
    try:
        files, root = open_location(folder)
        for path in files.ls(root, detail=False) if files.exists(root) else ():
            if (name := path.rpartition("/")[2]).endswith(SUFFIX):
                with suppress(FileNotFoundError):
                    text = read_file(join(folder, name)).decode(errors="replace")
                    found[name.removesuffix(SUFFIX)] = text
    except Exception:
        return None
    return found


def _looks() -> Iterator[None]:
    """Now, and again and again until a job that lives has written its file."""
    for _ in range(10 * STALE):
        yield
        time.sleep(RENEW_SECONDS / 10)
