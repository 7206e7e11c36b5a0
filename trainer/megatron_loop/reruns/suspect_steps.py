"""Decides whether the ranks abandon a step whose loss or gradient norm a vote has just brought.

Until then, the step's snapshot is held back. torchrun would train on a spike, so a rerun that the
user has not asked for must change nothing. Any rank may therefore veto it, in a vote that only a
suspect step causes.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import Future, InvalidStateError
from contextlib import suppress

from everstep.trainer.megatron_loop.reruns.diagnosis import RerunVerdict
from everstep.trainer.megatron_loop.reruns.policy import Policy
from everstep.trainer.megatron_loop.votes.votes import Votes
from everstep.trainer.numerics.loss_curve import Reading


class Withheld(Exception):
    """Keeps the snapshot of a suspect step from reaching the agent."""


class SuspectSteps:
    """A rank's first look at the results of its steps.

    `objection_to` is the same on all ranks. `veto` returns this rank's reason against a rerun, or
    "", and `on_veto` receives that of any rank.
    """

    def __init__(
        self,
        votes: Votes,
        policy: Policy,
        objection_to: Callable[[Reading], RerunVerdict | None],
        veto: Callable[[Reading], str],
        on_veto: Callable[[Reading, str], None],
    ) -> None:
        self._votes = votes
        self._policy = policy
        self._objection_to = objection_to
        self._veto = veto
        self._on_veto = on_veto
        self._proof: Future[None] = Future()
        self._vetoed = -1

    def proof(self, readings: Callable[[], Sequence[Reading]]) -> Future[None]:
        """Return a future that succeeds if the job keeps the steps of the pending vote."""
        proof = self._proof = Future()

        def pass_unless_suspect() -> None:
            try:
                if not any(map(self._objection, readings())):
                    _settle(proof)
            except BaseException as error:
                _settle(proof, error)

        self._votes.then(pass_unless_suspect)
        return proof

    def to_abandon(self, readings: Sequence[Reading]) -> tuple[RerunVerdict, Reading] | None:
        """Return the first step that must be abandoned, and why. All ranks must call this."""
        for reading in readings:
            found = self._objection(reading)
            if found and not self._is_vetoed(reading):
                _settle(self._proof, Withheld())
                return found, reading
        _settle(self._proof)
        return None

    def close(self) -> None:
        """Give up a snapshot that is still held back, so that its thread can end."""
        # A healthy step's proof is settled first, so a failure does not cost its snapshot.
        self._votes.then(lambda: _settle(self._proof, Withheld()))

    def _objection(self, reading: Reading) -> RerunVerdict | None:
        return self._objection_to(reading) if reading.point.step > self._vetoed else None

    def _is_vetoed(self, reading: Reading) -> bool:
        if self._policy.covers(reading) or reading.point.ruins_weights:
            return False
        why = max(self._votes.cast("veto", [self._veto(reading)]).result().flags)
        if why:
            self._vetoed = reading.point.step
            self._on_veto(reading, why)
        return bool(why)


def _settle(proof: Future[None], error: BaseException | None = None) -> None:
    with suppress(InvalidStateError):
        if error is None:
            proof.set_result(None)
        else:
            proof.set_exception(error)
