"""Records the failures of user code on this rank, and exchanges them between ranks.

`trainer.own_loop.rerun.user_errors` diagnoses them. The commit vote only shows whether anything
failed, and the collectives in this module run only after a failure.
"""

from __future__ import annotations

import traceback
from collections.abc import Collection
from itertools import compress

import msgspec
import torch
import torch.distributed as dist
from torch import Tensor

from everstep.elastic.planning.explain import few
from everstep.ntp.uneven.comm.process_groups import ProcessGroups
from everstep.trainer.own_loop.data.replica_batch import ReplicaBatch
from everstep.trainer.own_loop.rerun.user_errors import Attempt, batch_groups
from everstep.trainer.own_loop.step.train_state import TrainState
from everstep.trainer.script.tracebacks import UserError, users_traceback

MAX_CHARACTERS = 4000
"""The longest reported description of an error. The worker's log has the whole traceback."""


class UserCodeFailed(Exception):
    """All ranks have learned that user code failed on at least one rank in the current step."""


class UserCode:
    """Records errors in the user's code, and a checksum of the samples read, during one step.

    `left_out` lists the batches that the setting `data.leave_out` already skips.
    """

    def __init__(
        self, groups: ProcessGroups, device: torch.device, left_out: Collection[int]
    ) -> None:
        self._groups, self._device, self._left_out = groups, device, left_out
        self.begin()

    def begin(self) -> None:
        """Reset the error and the batch digest for a new attempt of a step."""
        self._problem: tuple[str, str] | None = None
        self._is_unreadable = False
        self._digest = 0

    @property
    def has_failed(self) -> bool:
        """Whether the user's code raised in this step, which makes the gradients invalid."""
        return self._problem is not None

    def record(self, failure: UserError | None, remedy: str = "") -> None:
        """Record an error in user code, unless this attempt at the step already has one.

        `remedy` is the advice for the user, which by default is to skip the failing batch.
        """
        if failure is None or self._problem is not None:
            return
        steps = ",".join(map(str, sorted({*self._left_out, *failure.data_steps})))
        skip = (
            f"Fix the error, or skip this batch by resuming with --set 'data.leave_out=[{steps}]'. "
            "If you run a script, put that option before the script's name."
        )
        if failure.is_reading and isinstance(failure.error, OSError):
            skip = f"If the storage is down, resume when it is back. {skip}"
        self._problem, self._is_unreadable = (describe(failure), remedy or skip), failure.is_reading

    def add_batch(self, batch: ReplicaBatch) -> None:
        """Add a batch to the checksum of the samples that this rank has read in this step."""
        # 32 bits, so that the sums of the vote are exact in float64.
        self._digest = (self._digest + sum(batch.digests)) % 2**32

    def balance(self, current: TrainState) -> float:
        """Return this rank's term of a sum that checks that all ranks read the right samples.

        The sum is 0 if the ranks that share a batch have read identical data. The first of these
        ranks adds its checksum once for each of the others, and each of the others subtracts its
        own.
        """
        if not current.leads or current.place.stage:
            return -self._digest
        group = current.plan.context_groups(current.ep_group)[current.group]
        ranks = sum(len(current.plan.rows[layout.replica]) for layout in group)
        return (ranks - 1) * self._digest

    def compare(self, current: TrainState, has_bad_ids: bool = False) -> Attempt:
        """Gather the errors that user code raised on any rank in this attempt at the step.

        All ranks must call this.
        """
        plan = current.plan
        coordinates = [coordinate for coordinate, _ in plan.placement]
        own = [self.has_failed or has_bad_ids, self._is_unreadable, self._digest]
        table = torch.zeros(len(own), len(coordinates), dtype=torch.float64)
        table[:, coordinates.index(current.place)] = torch.tensor(own, dtype=torch.float64)
        failures, read_errors, digests = self._sum(table).tolist()
        if raised := list(compress(coordinates, failures)):
            what, remedy = self._broadcast(self._problem if current.place == raised[0] else None)
            unreadable = frozenset(compress(coordinates, read_errors))
            return Attempt(frozenset(raised), unreadable, what=what, remedy=remedy)
        digest_of = dict(zip(coordinates, digests, strict=True))
        groups = (group.places for group in batch_groups(plan))
        differing = next((group for group in groups if len({digest_of[p] for p in group}) > 1), ())
        devices = few(
            [str(member.device) for coordinate, member in plan.placement if coordinate in differing]
        )
        return Attempt(
            differing=frozenset(differing),
            what=f"{', '.join(devices)} must train on the same samples, but read different ones",
            remedy="Make each sample a function of its index. Use the global generators of random, "
            "NumPy or torch, which everstep seeds for each sample, and give all nodes the same "
            "files.",
        )

    def _broadcast(self, problem: tuple[str, str] | None) -> tuple[str, str]:
        """Broadcast an error's description and remedy from the one rank that passes a `problem`."""
        encoded = list(msgspec.json.encode(problem)) if problem else []
        length = int(self._sum(torch.tensor([float(len(encoded))])))
        if not length:
            return "the model got token ids outside its vocabulary", ""
        summed = self._sum(torch.tensor(encoded or [0] * length, dtype=torch.float32))
        return msgspec.json.decode(bytes(summed.int().tolist()), type=tuple[str, str])

    def _sum(self, numbers: Tensor) -> Tensor:
        numbers = numbers.to(self._device)
        dist.all_reduce(numbers, group=self._groups.world)
        return self._groups.world.read_together(numbers)


def describe(failure: UserError) -> str:
    """Describe a failure with the user's part of its traceback, and log the whole traceback."""
    if failure.error is None:
        return failure.what
    traceback.print_exception(failure.error)
    # A message may quote a whole record that is not valid Unicode. The sample is named at the end.
    text = users_traceback(failure.error).encode(errors="replace").decode()
    if len(text) > MAX_CHARACTERS:
        text = f"{text[: MAX_CHARACTERS // 2]} ... {text[-MAX_CHARACTERS // 2 :]}"
    return f"{failure.what} raised:\n{text}"
