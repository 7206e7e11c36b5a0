"""The exceptions of a script on Megatron's loop, and those that a restart does not fix.

This module is pure. An error may be transient, like a file system timeout, so the job first
restarts from its snapshot. If the same error repeats at the same step, the job halts, unless the
error occurred on the same single GPU both times and a spare can take that rank. The GPU is blamed
only if the step then succeeds. Errors that differ only in numbers, such as ranks, count as the same
error.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field

from everstep.elastic.controller.events import Effect
from everstep.elastic.controller.same_error import without_numbers
from everstep.elastic.protocol.journal.journaled import Journaled
from everstep.elastic.protocol.journal.training import ScriptErrorEntry
from everstep.elastic.protocol.messages import ScriptRaised
from everstep.health.events import DeviceId


def error_entry(raised: ScriptRaised) -> ScriptErrorEntry:
    """Return the journal entry for a rank's exception."""
    return ScriptErrorEntry(
        step=raised.step,
        generation=raised.generation,
        member=str(raised.member),
        error=raised.error,
        traceback=raised.traceback,
    )


@dataclass(slots=True)
class ScriptError:
    """An exception that the training script raised at one step, possibly several times.

    `generations` numbers the launches of the ranks in which it occurred, and `devices` has the
    GPUs.
    """

    step: int
    text: str
    generations: set[int] = field(default_factory=set)
    devices: set[DeviceId] = field(default_factory=set)

    def __str__(self) -> str:
        return f"the script failed {len(self.generations)} times in step {self.step}: {self.text}"


class ScriptErrors:
    """The exceptions that the user's training script has raised since the job started.

    If an exception keeps occurring on only one GPU, that GPU is added to `suspects` so that a spare
    replaces it.
    """

    def __init__(self) -> None:
        self.suspects: frozenset[DeviceId] = frozenset()
        self._errors: dict[tuple[int, str], ScriptError] = {}
        self._on_trial: dict[DeviceId, ScriptError] = {}

    def record(self, raised: ScriptRaised) -> list[Effect]:
        """Record a rank's exception. The journal gets each error once, with its traceback."""
        error = self._error(raised.step, raised.error)
        is_new = not error.generations
        error.generations.add(raised.generation)
        error.devices.add(raised.member.device)
        return [error_entry(raised)] if is_new else []

    def recall(self, journaled: Journaled, generations: Collection[int]) -> None:
        """Restore from the journal the script errors raised under these plan `generations`."""
        for entry in journaled.of(ScriptErrorEntry):
            if entry.generation in generations:
                self._error(entry.step, entry.error).generations.add(entry.generation)

    def raised_in(self, generation: int) -> list[ScriptError]:
        """Return the script errors of one recovery generation, with the most frequent one first."""
        errors = (error for error in self._errors.values() if generation in error.generations)
        return sorted(errors, key=lambda error: (-len(error.generations), error.step, error.text))

    def suspect(self, error: ScriptError) -> None:
        """Mark the one GPU on which `error` occurred as suspect, so that a spare replaces it."""
        (device,) = error.devices
        self._on_trial[device] = error
        self.suspects |= {device}

    def take_confirmed_suspects(self, committed: int) -> list[tuple[DeviceId, ScriptError]]:
        """Return the GPUs on which the script failed at a step that then succeeded on another GPU.

        Each GPU is returned only once, together with its error.
        """
        found = [(device, e) for device, e in self._on_trial.items() if e.step <= committed]
        for device, _ in found:
            del self._on_trial[device]
        return found

    def _error(self, step: int, text: str) -> ScriptError:
        key = step, without_numbers(text)
        return self._errors.setdefault(key, ScriptError(step, text))
