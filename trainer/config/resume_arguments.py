"""Parses megatron.resume_arguments."""

from __future__ import annotations

import re
import shlex
from dataclasses import dataclass
from typing import Final

_NEWEST: Final = re.compile(r"\{newest:([^{}:]+(?::[^{}:/][^{}:]*)*)\}")


@dataclass(frozen=True)
class ResumeArguments:
    """The arguments with which a command resumes, which may have a place for a checkpoint."""

    words: tuple[str, ...]
    pattern: str = ""
    """The glob pattern of the checkpoints, or "" if the command finds them itself."""
    markers: tuple[str, ...] = ()
    """The patterns of the files that a complete checkpoint contains."""

    @classmethod
    def parse(cls, text: str) -> ResumeArguments:
        """Split `text` as a shell would. Raises ValueError."""
        words = tuple(shlex.split(text))
        if any("{newest" in _NEWEST.sub("", word) for word in words):
            raise ValueError(
                "Write {newest:PATTERN} or {newest:PATTERN:FILE}, where PATTERN is no URL, and "
                "FILE is relative to the checkpoint"
            )
        places = {place for word in words for place in _NEWEST.findall(word)}
        if len(places) > 1:
            raise ValueError("Different patterns could name different steps. Repeat the same one")
        if any("**" in place for place in places):
            raise ValueError("** is not supported. Write one * for each level of directories")
        pattern, *markers = next(iter(places), "").split(":")
        return cls(words, pattern, tuple(markers))

    def naming(self, checkpoint: str) -> tuple[str, ...]:
        """Return the arguments with `checkpoint` in place of the pattern."""
        return tuple(_NEWEST.sub(lambda _: checkpoint, word) for word in self.words)
