"""Whether a job should wait for a cold process, or train without its replica meanwhile. Pure.

Waiting stops all GPUs for about as long as a start takes. Training on takes two pauses, in which
every process is warm, and slower iterations between them.
"""

from __future__ import annotations

from dataclasses import dataclass

SHORT_WAIT_SECONDS = 30.0
"""A shorter wait is not worth fewer replicas, which change the last bits of the results."""
CLEAR_GAIN = 0.1
"""The part of the wait that training on must save, since a forecast is rough."""
PAUSE_SHARE = 0.2
"""The part of a start that warm processes are assumed to repeat, until the job has measured it."""


@dataclass(frozen=True, slots=True)
class Timings:
    """The seconds that a job has measured, without the time of a usual step, or else 0."""

    start: float
    """From a plan for new processes until they train."""
    pause: float = 0.0
    """The same for warm processes that drop a replica."""
    warm_up: float = 0.0
    """From such a plan until the successor is warm."""
    rejoin: float = 0.0
    """The pause for taking it back, which has more to connect."""

    @property
    def expected_pause(self) -> float:
        """The measured or assumed time of a pause."""
        return self.pause or PAUSE_SHARE * self.start

    @property
    def expected_warm_up(self) -> float:
        """The measured time of a warm-up, or the part of a start that a pause does not have."""
        return self.warm_up or max(0.0, self.start - self.expected_pause)


@dataclass(frozen=True, slots=True)
class TimeLost:
    """The forecast seconds of training that each choice loses."""

    waiting: float
    training_on: float
    ends_first: bool
    """Whether the job would end, and save its last checkpoint, before it has all replicas back."""

    @property
    def trains_on(self) -> bool:
        """Whether the job should continue without the cold processes."""
        is_clear = self.training_on <= (1 - CLEAR_GAIN) * self.waiting
        return is_clear and self.waiting >= SHORT_WAIT_SECONDS and not self.ends_first

    def __str__(self) -> str:
        figures = (
            f"waiting for new processes loses about {self.waiting:.0f} s, and training on while "
            f"they warm up {self.training_on:.0f} s"
        )
        if self.trains_on:
            return f"{figures}, so the job trains on"
        why = "it is about to end" if self.ends_first else "it would gain too little"
        return f"{figures}, and the job waits because {why}"


def time_lost(
    timings: Timings,
    speed: float,
    rest_seconds: float,
    between_failures: float,
    *,
    can_warm_up: bool = True,
) -> TimeLost:
    """Forecast both choices for a job that has `speed` times its throughput without the processes.

    `rest_seconds` is the time that its remaining iterations take with them.
    """
    pause = timings.expected_pause
    rejoin = timings.rejoin or pause
    # The first start may also have built the data indexes.
    waiting = min(timings.start, timings.expected_warm_up + rejoin)
    # The processes warm up during the first pause too.
    smaller = max(0.0, timings.expected_warm_up - pause)
    if rest_seconds <= speed * smaller:
        return TimeLost(waiting, pause + rest_seconds / speed - rest_seconds, ends_first=True)
    # If a pause does not pay (`payoff`), the next recovery takes the replica back.
    back = min(rejoin if can_warm_up else waiting, (1 - speed) * between_failures)
    return TimeLost(waiting, pause + (1 - speed) * smaller + back, ends_first=False)
