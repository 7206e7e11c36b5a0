"""What went wrong in the user's code on this rank, and how the ranks tell each other.

`trainer.rerun.user_errors` decides what follows from it. The commit vote only says whether anything
failed; the collectives in this file take place once something has.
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
from everstep.ntp.comm.process_groups import ProcessGroups
from everstep.trainer.data.replica_batch import ReplicaBatch
from everstep.trainer.rerun.user_errors import Attempt, batch_groups
from everstep.trainer.script.tracebacks import UserError, users_traceback
from everstep.trainer.step.train_state import TrainState

MOST_CHARACTERS = 4000
"""Of the description of an error; the worker's log has the whole traceback."""


class UserCodeFailed(Exception):
    """All ranks have learned that user code failed on some of them in the step in flight."""


class UserCode:
    """The errors and the batches of the present run of a step. `left_out` is `data.leave_out`."""

    def __init__(
        self, groups: ProcessGroups, device: torch.device, left_out: Collection[int]
    ) -> None:
        self._groups, self._device, self._left_out = groups, device, left_out
        self.begin()

    def begin(self) -> None:
        """Another attempt of a step begins."""
        self._problem: tuple[str, str] | None = None
        self._is_unreadable = False
        self._digest = 0

    @property
    def has_failed(self) -> bool:
        """Whether user code raised, so that this rank's gradients are those of placeholders."""
        return self._problem is not None

    def record(self, failure: UserError | None, remedy: str = "") -> None:
        """Note a failure, unless there is none or an earlier one. The default `remedy` says how to
        skip its samples."""
        if failure is None or self._problem is not None:
            return
        steps = ",".join(map(str, sorted({*self._left_out, *failure.data_steps})))
        skip = (
            f"Fix it, or skip this batch: resume with --set 'data.leave_out=[{steps}]' (before the "
            "name of a script)"
        )
        if failure.is_reading and isinstance(failure.error, OSError):
            skip = f"If the storage is down, resume when it is back. {skip}"
        self._problem, self._is_unreadable = (describe(failure), remedy or skip), failure.is_reading

    def add_batch(self, batch: ReplicaBatch) -> None:
        """This rank computes with these samples."""
        # 32 bits, so that the sums of the vote are exact in float64.
        self._digest = (self._digest + sum(batch.digests)) % 2**32

    def balance(self, current: TrainState) -> float:
        """This rank's part of a sum over all ranks that is 0 if every replica agrees on its batch:
        the first rank adds its digest once for each of its peers, and these subtract theirs."""
        if not current.leads or current.place.stage:
            return -self._digest
        group = current.plan.context_groups(current.ep_group)[current.group]
        ranks = sum(len(current.plan.rows[each.replica]) for each in group)
        return (ranks - 1) * self._digest

    def compare(self, current: TrainState, has_bad_ids: bool = False) -> Attempt:
        """What failed on any rank in this attempt. All ranks call it."""
        plan = current.plan
        places = [place for place, _ in plan.placement]
        own = [self.has_failed or has_bad_ids, self._is_unreadable, self._digest]
        table = torch.zeros(len(own), len(places), dtype=torch.float64)
        table[:, places.index(current.place)] = torch.tensor(own, dtype=torch.float64)
        failures, read_errors, digests = self._sum(table).tolist()
        if raised := list(compress(places, failures)):
            what, remedy = self._broadcast(self._problem if current.place == raised[0] else None)
            unreadable = frozenset(compress(places, read_errors))
            return Attempt(frozenset(raised), unreadable, what=what, remedy=remedy)
        digest_of = dict(zip(places, digests, strict=True))
        groups = (each.places for each in batch_groups(plan))
        differing = next((each for each in groups if len({digest_of[p] for p in each}) > 1), ())
        devices = few([str(each.device) for place, each in plan.placement if place in differing])
        return Attempt(
            differing=frozenset(differing),
            what=f"{', '.join(devices)} must train on the same samples, but read different ones",
            remedy="Make each sample a function of its index: use the global generators of random, "
            "NumPy or torch, which everstep seeds for each sample, and give all nodes the same "
            "files",
        )

    def _broadcast(self, problem: tuple[str, str] | None) -> tuple[str, str]:
        """The problem of the one rank that gives one."""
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
    """A failure with the user's part of its traceback. The whole traceback goes to the log."""
    if failure.error is None:
        return failure.what
    traceback.print_exception(failure.error)
    # A message may quote a whole record that is not valid Unicode. The sample is named at the end.
    text = users_traceback(failure.error).encode(errors="replace").decode()
    if len(text) > MOST_CHARACTERS:
        text = f"{text[: MOST_CHARACTERS // 2]} ... {text[-MOST_CHARACTERS // 2 :]}"
    return f"{failure.what} raised:\n{text}"
