"""The messages of `everstep profile`.

Agents read the request from the store and pass it to their workers. Each rank that it names reports
how far it is, and the controller writes that to the journal, which the command follows.
"""

from __future__ import annotations

from enum import StrEnum

import msgspec

from everstep.elastic.protocol.topology import Member

STEPS_PER_PAUSE = 3


class ProfileRequested(msgspec.Struct, frozen=True, tag="ProfileRequested", array_like=True):
    """A user: these `ranks` of `generation` are to trace so many `steps`. Key ``commands/profile``.

    They begin with `first_step`, or with their next step if that is later.
    """

    id: int
    generation: int
    ranks: tuple[int, ...]
    first_step: int
    steps: int


class ProfileState(StrEnum):
    """What a rank does for a profile, in this order. It may fail at any point."""

    STARTING = "starting"
    RECORDING = "recording"
    STOPPING = "stopping"
    WRITING = "writing"
    WRITTEN = "written"
    FAILED = "failed"


class ProfileProgress(msgspec.Struct, frozen=True, tag="ProfileProgress", array_like=True):
    """Worker: it has reached a `state` of the profile `id`, which has `steps` from `first_step` on.

    A trace that is written is at `path` on `host`. `problem` says why the profile failed, or what
    its trace lacks.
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
        """For how many times `health.progress_initial_seconds` torch may now hold Python's lock, so
        that the rank neither trains nor answers. The export takes longer with more steps."""
        if self.state is ProfileState.STOPPING:
            return max(1.0, self.steps / STEPS_PER_PAUSE)
        return 1.0 if self.state is ProfileState.STARTING else 0.0
