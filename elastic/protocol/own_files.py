"""The state that a script keeps in files of its own, beside Megatron's checkpoints."""

from __future__ import annotations

import msgspec


class OwnFiles(msgspec.Struct, frozen=True, kw_only=True):
    """What the ranks have concluded from the script's saves."""

    files: tuple[str, ...] = ()
    """Up to three of the files that it saves, with a star for numbers such as a rank's."""
    why_no_snapshots: str = ""
    """Why the ranks take no snapshots until a save adds no file, or an empty string."""
    lacks_in_extra_saves: bool = False
    """Whether a checkpoint that the script has not asked for would lack a file that a rank was
    seen to write."""
    reset_at: int = 0
    """The iteration after which the run has resumed without that state, or 0."""

    @property
    def lacks_in_snapshots(self) -> bool:
        """Whether the snapshots so far are known to lack state, and not only suspected to."""
        return bool(self.files and self.why_no_snapshots)

    @property
    def what_was_reset(self) -> str | None:
        """A clause on the files that a resume has lacked. Nobody knows whether they hold state."""
        if not self.reset_at:
            return None
        return (
            "the job resumed from a snapshot or checkpoint that was saved without "
            f"{', '.join(self.files)}, which is harmless for a report, but any state that the "
            f"script loads from there was reset after iteration {self.reset_at}"
        )
