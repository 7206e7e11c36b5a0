"""Validation, which runs at the start of a step and reports its loss in the commit vote."""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import partial

from everstep.elastic.protocol.frozen_plan import OwnLoopPlan
from everstep.elastic.protocol.kept_gradients import dealt
from everstep.ntp.layout.ranges import EvenParts, Range
from everstep.trainer.config.train import TrainConfig
from everstep.trainer.own_loop.rerun.user_errors import BatchGroup
from everstep.trainer.own_loop.step.step_data import VALIDATION_REMEDY, StepData
from everstep.trainer.own_loop.step.train_state import Totals
from everstep.trainer.own_loop.step.training import Training
from everstep.trainer.own_loop.step.user_code import UserCode
from everstep.trainer.own_loop.worker.runtime import Worker


@dataclass(slots=True)
class Validation:
    """Computes the validation loss on one rank.

    `totals` and `tokens` are the loss sums and the token count of the current step's validation.
    """

    train: TrainConfig
    worker: Worker
    training: Training
    data: StepData
    user_code: UserCode
    totals: Totals = field(default_factory=Totals)
    tokens: float = 0.0

    def run(self, suspect: BatchGroup | None = None) -> None:
        """Compute the loss on this replica's validation samples, if validation is due.

        Validation may take many times as long as a step, so it runs in slices and can be
        interrupted between them. If `suspect` names a group of ranks whose user code failed, every
        replica evaluates that group's samples, and checks them for token IDs outside the
        vocabulary.
        """
        worker, valid, current = self.worker, self.data.valid, self.training.current
        self.totals, self.tokens = Totals(), 0.0
        if valid is None:
            return
        ep_group = suspect.ep_group if suspect else current.ep_group
        for part in validation_slices(
            self.train, current.plan, worker.machine.session.step, ep_group
        ):
            worker.begin_validation()
            local_batches = dealt([part], len(current.plan.context_groups(ep_group)))
            local_batches = (
                current.for_all_groups(local_batches[suspect.number]) if suspect else local_batches
            )
            batch = self.data.batch(current, valid, local_batches)
            valid.ahead.expect(())
            with worker.groups.launching():
                self.totals.loss_sum += current.passes.evaluate(
                    partial(iter, batch), batch.sizes, self.training.stage.train.seq_length
                )
            self.tokens += batch.tokens
            self.totals.counts += current.passes.counts
            failure = self.training.task.failure(current.passes, thorough=suspect is not None)
            self.user_code.record(failure, VALIDATION_REMEDY)


def validation_slices(
    train: TrainConfig, plan: OwnLoopPlan, step: int, ep_group: int
) -> list[Range]:
    """Return the slices of the validation samples that `ep_group` evaluates in `step`, if any.

    A slice has at least one microbatch for each pipeline stage, which keeps all stages busy. The EP
    groups get slices in proportion to their local batch sizes.
    """
    if train.valid_every is None or (step % train.valid_every and step != train.steps - 1):
        return []
    cp_groups = plan.ep_groups.size // plan.ep_groups.context if plan.ep_groups else 1
    size = train.micro_batch_size * cp_groups * plan.stages
    slices = EvenParts(train.valid_samples, max(1, train.valid_samples // size))
    batch_sizes = list(zip(map(plan.ep_group_of, plan.rows), plan.batch_split, strict=True))
    start, stop = (
        slices.parts
        * sum(samples for group, samples in batch_sizes if group < end)
        // sum(plan.batch_split)
        for end in (ep_group, ep_group + 1)
    )
    return [Range(slices.bound(n), slices.bound(n + 1)) for n in range(start, stop)]
