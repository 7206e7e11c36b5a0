"""Records which plan may write checkpoints into --save, so that a dropped node can tell it may not.

A node that was cut off resumes its calls when storage returns, and may reach nothing else. So the
record lies beside the checkpoints. Plans get random names, as a new run counts generations anew.
"""

from __future__ import annotations

import errno
import re
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final
from uuid import uuid4

from everstep.elastic.checkpoint.megatron_tracker import TRACKER, TRAIN_STATE, replace_tracker
from everstep.elastic.checkpoint.paths import path_of
from everstep.elastic.linux.file_systems import refresh_names

WRITERS: Final = "everstep/writers.txt"
"""The plans that have begun a save, with the present one last."""
MAX_WRITERS: Final = 100
_REPLACEMENT: Final = re.compile(rf"({TRACKER}|{TRAIN_STATE}|saves\.json)\.[0-9a-f]{{32}}\.partial")


@dataclass
class SaveWriter:
    """A plan that saves into `save`. All its ranks take the `name` of rank 0."""

    save: str
    name: str = field(default_factory=lambda: uuid4().hex)

    def is_present(self) -> bool:
        """Return whether this plan is known to be the latest that has taken over."""
        with suppress(OSError):
            return self._names()[-1:] == [self.name]
        return False

    def take_over(self) -> None:
        """Try to replace all other writers. The caller must know that it has not been dropped."""
        path = path_of(self.save, WRITERS)
        with suppress(OSError):
            earlier = [name for name in self._names()[-MAX_WRITERS:] if name != self.name]
            path.parent.mkdir(parents=True, exist_ok=True)
            replace_tracker(path, "\n".join([*earlier, self.name, ""]).encode())
            # A rename that is already on its way then finds nothing to rename.
            for file in *path_of(self.save).iterdir(), *path.parent.iterdir():
                if _REPLACEMENT.fullmatch(file.name):
                    file.unlink(missing_ok=True)

    def check(self) -> None:
        """Raise OSError if a later plan is known to have taken over."""
        names = []
        with suppress(OSError):
            names = self._names()
        if self.name in names[:-1]:
            raise OSError(errno.EBUSY, "Other ranks have begun to save here", self.save)

    def _names(self) -> list[str]:
        path = path_of(self.save, WRITERS)
        if not path.exists():
            # An NFS client may remember that from before the first save.
            refresh_names(path_of(self.save))
            refresh_names(path.parent)
        with suppress(FileNotFoundError):
            return path.read_text(errors="replace").split()
        return []
