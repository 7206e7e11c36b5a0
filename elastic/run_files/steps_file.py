"""steps.jsonl as the leader writes it."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

import msgspec

from everstep.elastic.run_files.lines import DamagedFile, LineFile, parse

VALID_LOSS = "valid_loss"


class StepsFile(LineFile):
    """A file of step lines that keeps the validation of the iteration to which a job returns.

    The line after that iteration has it, and so is the first that a rollback removes. Megatron does
    not validate again after a load, so the line that takes its place inherits the value.
    """

    _valid_loss: object = None

    def cut_before(self, is_first: Callable[[bytes], bool]) -> bytes:
        """Remove lines as `LineFile` does, and remember the first one's validation."""
        if first := super().cut_before(is_first):
            self._valid_loss = None
            with suppress(DamagedFile):
                self._valid_loss = parse(first, dict, "").get(VALID_LOSS)
        return first

    def append(self, line: bytes) -> None:
        """Append a line as `LineFile` does, with a remembered validation unless it has its own."""
        if self._valid_loss is not None and (fields := parse(line, dict, ""))[VALID_LOSS] is None:
            line = msgspec.json.encode(fields | {VALID_LOSS: self._valid_loss}) + b"\n"
        super().append(line)
        self._valid_loss = None
