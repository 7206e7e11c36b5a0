"""Exceptions of a script that runs Megatron's own loop: which ones a restart does not cure.

Pure. An error may pass, like a timeout of a file system, so the job first restarts from its
snapshot. If the same error comes back at the same step, it is the script's, unless it came on a
single device both times. Then a spare takes that rank, and the device is blamed only if the step
succeeds without it. Numbers in the text of an error, such as ranks, do not make it another one.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from dataclasses import dataclass, field

from everstep.elastic.controller.events import Effect
from everstep.elastic.protocol.journal.journaled import Journaled
from everstep.elastic.protocol.journal.training import ScriptErrorEntry
from everstep.elastic.protocol.messages import ScriptRaised
from everstep.health.events import DeviceId


@dataclass(slots=True)
class ScriptError:
    """An error at one step, with the generations and the devices in which it came."""

    step: int
    text: str
    generations: set[int] = field(default_factory=set)
    devices: set[DeviceId] = field(default_factory=set)

    def __str__(self) -> str:
        return f"the script failed {len(self.generations)} times in step {self.step}: {self.text}"


class ScriptErrors:
    """The errors of one start of a job. `suspects` are the devices that are to be replaced by
    spares, as an error came there and nowhere else."""

    def __init__(self) -> None:
        self.suspects: frozenset[DeviceId] = frozenset()
        self._errors: dict[tuple[int, str], ScriptError] = {}
        self._on_trial: dict[DeviceId, ScriptError] = {}

    def record(self, raised: ScriptRaised) -> list[Effect]:
        """A rank raised. The journal gets each error once, with its traceback."""
        error = self._error(raised.step, raised.error)
        is_new = not error.generations
        error.generations.add(raised.generation)
        error.devices.add(raised.member.device)
        return (
            [
                ScriptErrorEntry(
                    step=raised.step,
                    generation=raised.generation,
                    member=str(raised.member),
                    error=raised.error,
                    traceback=raised.traceback,
                )
            ]
            if is_new
            else []
        )

    def recall(self, journaled: Journaled, generations: Collection[int]) -> None:
        """Learn the errors that the journal has of these generations."""
        for entry in journaled.of(ScriptErrorEntry):
            if entry.generation in generations:
                self._error(entry.step, entry.error).generations.add(entry.generation)

    def came_in(self, generation: int) -> list[ScriptError]:
        """The errors of a generation, the most frequent one first."""
        errors = (each for each in self._errors.values() if generation in each.generations)
        return sorted(errors, key=lambda each: (-len(each.generations), each.step, each.text))

    def suspect(self, error: ScriptError) -> None:
        """Have a spare take the place of the one device on which `error` came."""
        (device,) = error.devices
        self._on_trial[device] = error
        self.suspects |= {device}

    def stayed_behind(self, committed: int) -> list[tuple[DeviceId, ScriptError]]:
        """The suspects whose step has been committed by now, each once."""
        found = [(device, e) for device, e in self._on_trial.items() if e.step <= committed]
        for device, _ in found:
            del self._on_trial[device]
        return found

    def _error(self, step: int, text: str) -> ScriptError:
        key = step, re.sub(r"0x[0-9a-f]+|\d+", "", text)
        return self._errors.setdefault(key, ScriptError(step, text))
