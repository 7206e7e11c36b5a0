"""Compares a job's latest failed plan, or *attempt*, with the earlier ones.

Errors that differ only in numbers, such as ranks, count as the same error.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import takewhile
from typing import Final

from everstep.elastic.config.health import HealthConfig
from everstep.elastic.controller.base.errors import without_numbers
from everstep.elastic.protocol.attempts import Attempt, ErrorKind, NetworkRecord
from everstep.health.events import DeviceId

FEW_STEPS: Final = 10
"""An error that comes back within this many steps has not been overcome."""
MEMORY_STEPS: Final = 100
"""The same for a smaller layout's lack of memory, which depends on fragmentation and samples."""
MAX_FINDINGS: Final = 50
"""The stops for checks, reruns and skipped batches that do not count as fruitless. Each of these
leads to another plan than the last, so more of them without a step would be a loop."""
MAX_ATTEMPTS: Final = 2000
"""The number of attempts that are kept, so that the record fits into one value of etcd."""

OUTAGES: Final = (ErrorKind.STORAGE, ErrorKind.CONNECTION, ErrorKind.HANG)
"""The errors that storage or the network can cause, and that waiting may cure."""
LOSSES: Final = (ErrorKind.KILL, ErrorKind.NODE, ErrorKind.HANDLED)
"""The failures that are no error of the job."""
OF_KEPT_PROCESSES: Final = (ErrorKind.IN_PLACE, ErrorKind.STUCK_ABORT)


@dataclass(frozen=True, kw_only=True)
class Circumstances:
    """What the table needs to know about a job, besides its attempts and bans."""

    limits: HealthConfig
    patience_seconds: float
    """The time for which an outage is waited out."""
    return_seconds: float
    """The time for which the job waits for GPUs."""
    recoveries: int
    """The number of recoveries so far."""
    most_when_shrunken: int
    """The largest number of replicas that is below the job's size."""
    devices: Collection[DeviceId]
    addresses: Mapping[int, str]
    """The address of each node that has an agent."""
    throughput_without: Callable[[frozenset[DeviceId]], float]
    """Returns the job's relative throughput without these GPUs, or 0 if it cannot train."""
    sees_steps: bool
    is_at_start_of_run: bool
    """Whether no launch has committed a step."""
    network: NetworkRecord
    is_network_down: bool
    """Whether most pairs of nodes have failed the test after that plan."""
    bad_nodes: Collection[int]
    """The nodes of that plan which the test has named."""
    loads_snapshot: bool
    """Whether that plan began from a snapshot."""
    loads_own_snapshot: bool
    """Whether that snapshot was taken since the job's start, and so by the same command."""
    errors_without_outage: Collection[ErrorKind]
    """The `OUTAGES` that neither storage nor the network can have caused in that load."""
    has_checkpoint: bool
    bug_after: int | None
    """The last committed step at the previous error of everstep's own code, if any."""
    is_at_start_of_launch: bool
    """Whether this launch has committed no step, or without hooks, has never run for long."""
    can_drop_hooks: bool
    """Whether the plain command would continue the run from what is on disk now."""
    takes_snapshots: bool
    error_with_hooks: str
    """The error for which this launch runs without hooks, if it does."""

    def gpus_of(self, nodes: Collection[int]) -> frozenset[DeviceId]:
        """Return the GPUs of these nodes."""
        return frozenset(device for device in self.devices if device.node in nodes)


@dataclass(frozen=True)
class History:
    """The `attempts` of a job, oldest first, as they relate to the last one."""

    attempts: Sequence[Attempt]
    job: Circumstances

    @property
    def latest(self) -> Attempt:
        """The attempt that is being judged."""
        return self.attempts[-1]

    def in_a_row(self, condition: Callable[[Attempt], bool]) -> list[Attempt]:
        """Return the last attempts that all meet `condition`, oldest first."""
        return list(takewhile(condition, reversed(self.attempts)))[::-1]

    @cached_property
    def stuck(self) -> list[Attempt]:
        """The attempts since the job last committed a step, beginning with the one that did."""
        return self.in_a_row(lambda attempt: attempt.committed == self.latest.committed)

    @cached_property
    def alike(self) -> list[Attempt]:
        """The attempts with the latest error, as long as only a few steps lie between them."""
        latest = self.latest
        if latest.error.kind in LOSSES:
            return []
        is_of_layout = latest.error.kind is ErrorKind.MEMORY and latest.missing_gpus
        steps = MEMORY_STEPS if is_of_layout else FEW_STEPS
        since_start = _steps_since_start(latest)
        found = [latest]
        identity = self._identity(latest)
        for attempt in reversed(self.attempts[:-1]):
            if attempt.step > found[-1].step + steps:
                # The job got much further in between, and then went back to a checkpoint.
                break
            # Some work follows each start by the same number of steps, as a graph's capture does.
            follows_start = since_start is not None and since_start == _steps_since_start(attempt)
            is_near = abs(attempt.step - found[-1].step) <= (
                MEMORY_STEPS if follows_start else steps
            )
            if is_near and self._identity(attempt) == identity:
                found.append(attempt)
        return found[::-1]

    def _identity(self, attempt: Attempt) -> tuple[ErrorKind, str]:
        # The error of a command without hooks is only the end of its output.
        error = attempt.error
        has_text = error.kind in (ErrorKind.CRASH, ErrorKind.EXCEPTION) and self.job.sees_steps
        return error.kind, without_numbers(error.text) if has_text else ""

    @cached_property
    def in_same_step(self) -> list[Attempt]:
        """The attempts that had the latest error in the same step."""
        if not self.job.sees_steps:
            return self.alike[-1:]
        # A step is committed during the next one, and so before or after an error there.
        lag = 1 if self.latest.error.step is None else 0
        return [attempt for attempt in self.alike if abs(attempt.step - self.latest.step) <= lag]

    @cached_property
    def series(self) -> list[Attempt]:
        """The attempts that may share a cause: two or more alike, or three errors in one step."""
        if len(self.alike) >= 2:
            return self.alike
        errors = [attempt for attempt in self.stuck if attempt.error.kind not in LOSSES]
        return errors if self.alike and len(errors) >= 3 else []

    @cached_property
    def failed_loads(self) -> list[Attempt]:
        """The last attempts that all failed to load their snapshot, apart from kills in between."""
        if not self.latest.error.is_in_load:
            return []
        errors = (it for it in reversed(self.stuck) if it.error.kind not in LOSSES)
        return list(takewhile(lambda it: it.error.is_in_load, errors))[::-1]

    @property
    def may_be_network(self) -> bool:
        """Whether a link may have caused the latest error."""
        latest = self.latest
        if latest.tried_update or latest.only_saved:
            return False
        if latest.error.kind is ErrorKind.CONNECTION:
            return True
        # Ranks wait for stalled storage too. One that is blamed for a hang may be only its victim.
        follows_storage = any(it.error.kind is ErrorKind.STORAGE for it in self.stuck[-2:])
        is_blamed = bool(latest.error.devices) and not self.series
        return latest.error.kind is ErrorKind.HANG and not (follows_storage or is_blamed)

    @property
    def fails_in_save(self) -> bool:
        """Whether the latest error has ended a save. A new leader may not have heard each time."""
        return any(attempt.error.is_in_save for attempt in self.alike)

    @property
    def has_never_trained(self) -> bool:
        """Whether nothing shows that this run's setup can work."""
        has_trained = any(it.has_trained or it.trained > it.committed for it in self.attempts)
        return self.job.is_at_start_of_run and not has_trained

    @property
    def is_repeated(self) -> bool:
        """Whether the error has come twice in one step, or three times a few steps apart."""
        return len(self.in_same_step) >= 2 or len(self.alike) >= 3

    @property
    def is_fruitless(self) -> bool:
        """Whether more than health.max_fruitless_recoveries recoveries have led to no step."""
        fruitless = self.stuck[1:] if self.stuck[0].has_trained else self.stuck
        findings = sum(attempt.error.kind is ErrorKind.HANDLED for attempt in fruitless)
        return (
            len(fruitless) - min(findings, MAX_FINDINGS) > self.job.limits.max_fruitless_recoveries
        )

    @property
    def keeps_failing(self) -> bool:
        """Whether the same plan, started at once, would most likely fail again."""
        return self.is_repeated or self.is_fruitless

    @property
    def counted(self) -> list[Attempt]:
        """The attempts that count toward --max-restarts and the length of a pause."""
        return self.alike if self.is_repeated else self.stuck

    @cached_property
    def outage_since(self) -> float | None:
        """The time at which the present outage began, or None if nothing points to one.

        Its errors may be mixed with others, so one in this step is enough. A job that still
        advances may do so health.max_fruitless_recoveries times before its time begins to run.
        """
        kinds: tuple[ErrorKind, ...] = (*OUTAGES, ErrorKind.NODE) if self.is_fruitless else OUTAGES
        if self.latest.error.kind not in OUTAGES and self.is_repeated:
            # Missing data can make a script raise anything. No outage explains the other errors.
            kinds = (ErrorKind.STORAGE,) if self.latest.error.kind is ErrorKind.EXCEPTION else ()
        advances = [attempt for attempt in self.alike if attempt.has_trained]
        older = advances[: -self.job.limits.max_fruitless_recoveries - 1]
        stuck = self.stuck if self.job.sees_steps or self.is_fruitless else []
        errors = (attempt.error for attempt in (*older, *stuck, *self.in_same_step))
        return min((error.at for error in errors if error.kind in kinds), default=None)

    @property
    def awaits_end_of_outage(self) -> bool:
        """Whether there is an outage, and no attempt has begun since the job's patience ran out."""
        if self.outage_since is None:
            return False
        began_after = self.attempts[-2:][0].error.at
        return began_after < self.outage_since + self.job.patience_seconds

    def patience_left(self, now: float) -> float:
        """Return the seconds for which an outage is still waited out."""
        since = now if self.outage_since is None else self.outage_since
        return max(0.0, since + self.job.patience_seconds - now)

    @property
    def has_restarts_left(self) -> bool:
        """Whether --max-restarts allows another attempt."""
        return len(self.counted) <= self.job.limits.max_restarts

    @property
    def is_hopeless(self) -> bool:
        """Whether the job halts unless something changes."""
        return self.keeps_failing and not (self.awaits_end_of_outage or self.has_restarts_left)

    def worth_keeping(self) -> tuple[Attempt, ...]:
        """Return the attempts that a later one may have to be compared with."""
        oldest = min(attempt.step for attempt in (self.latest, *self.alike)) - MEMORY_STEPS
        return tuple(it for it in self.attempts[-MAX_ATTEMPTS:] if it.step >= oldest)

    def describe(self, attempts: Sequence[Attempt]) -> str:
        """Describe attempts that end with the latest one, by the first that had its error."""
        error = (self.alike or [self.latest])[0].error
        times = len(attempts)
        text = error.text.rstrip(".")
        if error.member is not None:
            text += f" (first on {error.member}, see logs/{error.member.log_name})"
        if times == 1:
            return text
        if not self.job.sees_steps:
            return f"the command failed {times} times in a row soon after its start, with {text}"
        if attempts == self.failed_loads:
            snapshot = f"the snapshot of iteration {self.latest.committed + 1}"
            return f"{times} attempts to load {snapshot} failed with: {text}"
        first, *_, step = sorted(attempt.step for attempt in attempts)
        if attempts != self.alike:
            return f"{times} attempts committed no iteration, and the last ended with: {text}"
        is_one_step = attempts == self.in_same_step or first == step
        steps = f"iteration {step + 1}" if is_one_step else f"iterations {first + 1} to {step + 1}"
        if error.kind is ErrorKind.EXCEPTION:
            return f"the script failed {times} times in {steps}: {text}"
        return f"{times} attempts to get past {steps} failed with the same error: {text}"


def _steps_since_start(attempt: Attempt) -> int | None:
    """Return how many steps a plan had run when its script raised, or None if it did not."""
    if attempt.error.kind is not ErrorKind.EXCEPTION or attempt.first_step is None:
        return None
    return attempt.step - attempt.first_step
