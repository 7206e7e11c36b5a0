"""Rank 0's part in the saves that repeat an interrupted one (`repeated_saves`)."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from everstep.elastic.checkpoint.megatron_tracker import folder_of, iterations, tracked_iteration
from everstep.elastic.linux.file_systems import refresh_names
from everstep.elastic.run_files.output import say
from everstep.trainer.features.checkpoints.save_files.repeated_saves import (
    Seals,
    interrupted_saves,
    partial_files,
    unlink_files,
)
from everstep.trainer.features.checkpoints.save_files.save_writer import SaveWriter
from everstep.trainer.model.megatron_checkpoints import looks_whole


class Repeats:
    """A plan's repeats in --save, or in its `non_persistent` folder. No method raises OSError."""

    def __init__(self, writer: SaveWriter, non_persistent: str | None = None) -> None:
        self._writer = writer
        self.location = non_persistent or writer.save
        self._seals = Seals(writer.save, non_persistent)
        self._left_behind: set[int] | None = None
        """The saves that no record need list, such as those of torchrun."""
        self._repeated: set[int] = set()

    def __contains__(self, iteration: int) -> bool:
        return iteration in self._repeated

    def is_newest(self) -> bool:
        """Return whether no save has ended since the latest repeat began."""
        with suppress(OSError):
            return any(it >= (tracked_iteration(self.location) or 0) for it in self._repeated)
        return True

    def look(self) -> None:
        """Find what earlier plans have left, before this one first writes or tidies."""
        if self._left_behind is not None:
            return
        self._left_behind = set()
        with suppress(OSError):
            refresh_names(Path(self.location))
            self._repeated = self._seals.iterations()
            tracked = tracked_iteration(self.location) or 0
            self._left_behind = set(interrupted_saves(self.location, tracked))

    def save_begins(self, iteration: int, *, was_interrupted: bool = False) -> bool:
        """Prepare the directory if this save is a repeat, and return whether it is."""
        folder = folder_of(self.location, iteration)
        is_repeat = was_interrupted or iteration in (self._left_behind or ())
        if not (is_repeat or self._repeated):
            return False
        with suppress(OSError):
            # The interrupted save may have ended after all, and may be the only checkpoint.
            if iteration <= (tracked_iteration(self.location) or 0) and looks_whole(folder):
                return False
            self._repeated.discard(iteration)
            if is_repeat:
                say(
                    f"An earlier save of iteration {iteration} was interrupted, so this "
                    "one is verified before it is loaded.",
                    err=True,
                )
                # Whole files in the legacy format may be somebody's complete checkpoint.
                if was_interrupted or partial_files(folder):
                    unlink_files(folder, self._writer.check)
            self._writer.check()
            self._seals.save_begins(iteration, is_repeat=is_repeat)
            self._repeated &= set(iterations(self.location))
        # After an error, the old files may still be there, so the seal matters all the more.
        if is_repeat:
            self._repeated.add(iteration)
        return is_repeat

    def seal(self, iteration: int) -> None:
        """Record the files of a complete repeat. Without that, a load checks only their CRCs."""
        with suppress(OSError):
            self._seals.seal(iteration)
