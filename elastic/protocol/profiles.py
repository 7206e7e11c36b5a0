"""The messages of `everstep profile`.

Agents read the request from the store and pass it to their workers. Each requested rank reports its
progress. The controller writes these reports to the journal, which the command follows.
"""

from __future__ import annotations

from enum import StrEnum

import msgspec

from everstep.elastic.protocol.topology import Member

STEPS_PER_PAUSE = 3


class ProfileRequested(msgspec.Struct, frozen=True, tag="ProfileRequested", array_like=True):
    """A user's request to trace `steps` steps on some `ranks`. Key ``commands/profile``.

    Each rank starts at `first_step`, or at its next step if that is later.
    """

    id: int
    generation: int
    ranks: tuple[int, ...]
    first_step: int
    steps: int
    user: str = ""


class ProfileState(StrEnum):
    """The phases of profiling a rank, in order. FAILED can follow any phase."""

    STARTING = "starting"
    RECORDING = "recording"
    STOPPING = "stopping"
    WRITING = "writing"
    WRITTEN = "written"
    FAILED = "failed"


class ProfileProgress(msgspec.Struct, frozen=True, tag="ProfileProgress", array_like=True):
    """A worker's report that profile `id` has reached a `state`.

    The profile covers `steps` steps from `first_step`. A finished trace is at `path` on `host`.
    `problem` says why the profile failed, or what is missing from its trace.
    """

    id: int
    generation: int
    member: Member
    rank: int
    state: ProfileState
    first_step: int
    steps: int
    host: str = ""
    path: str = ""
    problem: str = ""

    @property
    def pause(self) -> float:
        """How long the profiler may freeze the rank, in units of `health.progress_initial_seconds`.

        The profiler holds the GIL while it starts and while it exports the trace, so the rank
        neither trains nor answers. The export takes longer with more steps.
        """
        if self.state is ProfileState.STOPPING:
            return max(1.0, self.steps / STEPS_PER_PAUSE)
        return 1.0 if self.state is ProfileState.STARTING else 0.0
