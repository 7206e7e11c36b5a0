"""The record of one incident, and its wording in the console, status, report and alerts."""

from __future__ import annotations

from datetime import UTC, datetime
from itertools import islice
from typing import Any, Final

import msgspec

from everstep.health.events import FaultKind
from everstep.health.formatting import counted, duration, step_name, with_period

SAVE: Final = "save"
"""The kind of an incident in which a checkpoint could not be saved."""
KILLED: Final = "killed"
"""The kind of an incident in which all of the job's processes ended at once."""
CORRECTED: Final = "corrected"
"""The kind of an incident in which a GPU's wrong result, such as a NaN, was computed again."""
NAMED_OTHERS: Final = 3


class Incident(msgspec.Struct, kw_only=True):
    """Something that went wrong, what the job did about it, and what that cost.

    Unknown values are None or empty.
    """

    at: float
    """The Unix time of its detection, of an injected fault, or of a killed job's last record."""
    kind: str
    """The `kind` of a `failure` or an `attempt_failed` event, `save`, `killed` or `corrected`."""
    cause: str
    step: int | None = None
    """The step in progress, counted from 0. Of a killed job, it is the last finished one."""
    device: str | None = None
    """The GPU or node on which it began, such as node3/0 or node3."""
    host: str | None = None
    uuid: str | None = None
    others: dict[str, str | None] = {}
    """The other GPUs and nodes that failed before the job had recovered, with their hosts."""
    log_file: str | None = None
    log: tuple[str, ...] = ()
    """The lines of that log that show the error."""
    times: int = 1
    """How often in a row it has happened."""
    stopped_training: bool = True
    response: str = ""
    """What the job did, as words that follow "the job"."""
    seconds: float | None = None
    """The time from `at` until the ranks trained again, once they have committed a step."""
    is_cut_short: bool = False
    """Whether that time ends with a kill of the job instead, whose own incident has the rest."""
    has_seen_step: bool = True
    """False if that time ends at the start of a command without hooks, which may start over."""
    is_on_trial: bool = False
    """Whether that command has yet to run for five minutes, and so may be in a crash loop."""
    repeated_steps: int = 0
    """The number of steps that ran again, including the interrupted one."""
    failed_at: float | None = None
    """The time of its latest `failure` event, if it has one."""
    fault: int | None = None
    """The number of the injected fault that caused it, or None if it is real."""

    @property
    def is_open(self) -> bool:
        """Whether the job has yet to train again."""
        return self.stopped_training and (self.seconds is None or self.is_on_trial)

    @property
    def where(self) -> str:
        """The GPU or node with its host."""
        return on_host(self.device, self.host) if self.device else ""

    @property
    def headline(self) -> str:
        """When and where it happened, and its cause."""
        # What is lost cannot say how far it got, and the controller hears of steps late.
        or_later = " or later" if self.kind in (FaultKind.NODE_LOST, KILLED) else ""
        parts = (
            time_of_day(self.at),
            self.fault and f"injected fault {self.fault}",
            self.host and f"host {self.host}",
            self.uuid,
            self.step is not None and step_name(self.step) + or_later,
        )
        return with_period(f"{', '.join(part for part in parts if part)}: {self.cause}")

    def as_json(self) -> dict[str, Any]:
        """Return the fields, and the whole text as `line`."""
        return {**msgspec.to_builtins(self), "log": list(self.log), "line": str(self)}

    def __str__(self) -> str:
        sentences = [self.headline]
        if self.others:
            named = [on_host(*other) for other in islice(self.others.items(), NAMED_OTHERS)]
            more = len(self.others) - len(named)
            rest = f" and {more} more" if more else ""
            sentences.append(f"It also hit {', '.join(named)}{rest}.")
        if self.times > 1:
            sentences.append(f"It happened {self.times} times in a row.")
        if self.response:
            sentences.append(f"The job {self.response}.")
        steps = counted(self.repeated_steps, "iteration")
        if self.seconds is not None and self.is_cut_short:
            lost = f", and {steps} had to be repeated" if self.repeated_steps else ""
            later = duration(self.seconds)
            sentences.append(f"Training had not resumed when it was killed {later} later{lost}.")
        elif self.seconds is not None:
            repeated = f", and repeated {steps}" if self.repeated_steps else ""
            is_late = self.kind == FaultKind.HANG and self.fault is None
            wait = " plus the time to detect the hang" if is_late else ""
            what = "Training resumed" if self.has_seen_step else "The command started again"
            sentences.append(f"{what} after {duration(self.seconds)}{wait}{repeated}.")
        return " ".join(sentences)


def time_of_day(at: float) -> str:
    """Format a Unix time in UTC, so that it reads the same on every host."""
    return datetime.fromtimestamp(at, UTC).strftime("%Y-%m-%d %H:%M:%S UTC")


def on_host(device: str, host: str | None) -> str:
    """Name a GPU or a node with its host, if that is known."""
    return f"{device} on host {host}" if host else device
