"""Runs the all-reduce that ends a step, by which the ranks agree to apply it (the commit vote).

No rank may complete the vote until every rank has its reduced gradients
(`planning.session`). With gloo, a rank therefore waits for its gradients before it joins
the all-reduce. With NCCL, it queues the all-reduce behind the gradient reduction, and waits once
for both. It then records that it has its gradients, and joins a second small all-reduce as an
acknowledgment. No rank uses the result before that acknowledgment. A rank that is interrupted
before it has recorded its gradients keeps its replica's process groups.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import torch
import torch.distributed as dist
from torch import Tensor

from everstep.elastic.checkpoint.manifest import Tier
from everstep.ntp.uneven.model.windows import square_norm
from everstep.trainer.own_loop.data.replica_batch import ReplicaBatch
from everstep.trainer.own_loop.data.sampling import combine
from everstep.trainer.own_loop.rerun.results import LocalBatchResult
from everstep.trainer.own_loop.step.callbacks import Callbacks
from everstep.trainer.own_loop.step.training import Training
from everstep.trainer.own_loop.step.user_code import UserCode
from everstep.trainer.own_loop.step.validation import Validation
from everstep.trainer.own_loop.step.vote import Vote
from everstep.trainer.own_loop.worker.runtime import Worker


@dataclass(slots=True)
class Voting:
    """Runs the all-reduce that ends a step, in which the ranks agree to apply the update."""

    worker: Worker
    training: Training
    validation: Validation
    user_code: UserCode
    callbacks: Callbacks
    device: torch.device
    prepared: Callable[[], None]
    """A function that is called once this rank holds its all-reduced gradients."""
    ep_group_tokens: int = 0
    """The number of tokens, including masked ones, in the EP group's latest run of a step. This
    number only scales results that are compared with other results for the same samples."""
    metric_sums: Sequence[float] = ()
    """The sums of the script's metrics from the last commit vote."""

    def hold(
        self, batch: ReplicaBatch, numbers: Tensor | None
    ) -> tuple[Vote, tuple[LocalBatchResult, ...]]:
        """Run the all-reduce that ends a step, and return its sums and each EP group's results.

        An EP group's results are its loss and gradient norm, to which `numbers` is this rank's
        contribution. If `numbers` is None, only the losses are computed.
        """
        worker, check, counted = (
            self.worker,
            self.training.current.check,
            self.training.task.counted,
        )
        world, step = worker.groups.world, worker.machine.session.step
        if not (is_queued := worker.run_ahead(worker.groups.stage)):
            self._prepare()
        elif check.has_digests(step):
            # The host reads the digests, and waiting for a hung peer must not count as its own
            # time.
            world.settle(self.device)
        own = [*self._fields(batch), *check.claim(step)]
        with worker.groups.launching():
            given = self._packed(own, numbers)
        dist.all_reduce(given, group=world)
        sums = world.read(given)
        if is_queued:
            self._prepare()
            world.confirm(self.device)
        fields, counts, results = sums.tensor_split([len(own), len(own) + 2 * counted])
        check.hear(fields.tolist()[len(Vote._fields) :])
        vote = Vote.of(fields.tolist())
        if counted:
            train, valid = counts.view(2, -1).tolist()
            errors = vote.user_errors + train[-1] + valid[-1]
            vote = vote._replace(tokens=train[0], valid_tokens=valid[0], user_errors=errors)
            self.metric_sums = train[1:-1] + valid[1:-1]
        return vote, local_batch_results(results.view(-1, 2))

    def numbers(self, with_norm: bool = True) -> Tensor:
        """Return this rank's contribution to a table of losses and norms with a row per EP group.

        Summed over all ranks, each row has the group's mean loss in the latest pass, and the
        squared norm of that loss's gradient over the TP-sharded tensors.
        """
        current = self.training.current
        plan, totals = current.plan, current.totals
        numbers = torch.zeros(len(plan.by_ep_group), 2, dtype=torch.float64, device=self.device)
        row = numbers[list(plan.by_ep_group).index(current.ep_group)]
        # An EP group may have no samples in a step that continues without lost workers.
        tokens = max(1, self.ep_group_tokens)
        if current.gives_loss:
            counts = None if plan.ep_groups else totals.counts
            own = counts[0].clamp(min=1) if isinstance(counts, Tensor) else tokens
            row[0] = totals.loss_sum / own
        # The norms of an EP group's replicas depend on which replica has which tokens.
        if (
            with_norm
            and current.local_gradients
            and (not plan.ep_groups or current.reruns.are_alike)
        ):
            row[1] = square_norm(current.local_gradients)
            row[1] /= (tokens * self.training.loss_factor) ** 2
        return numbers

    def _prepare(self) -> None:
        self.worker.hold_gradients()
        self.prepared()

    def _fields(self, batch: ReplicaBatch) -> Vote:
        """Return this rank's inputs to the step's final all-reduce that are known on the CPU.

        Of the ranks that share a batch, only one contributes its token count and checksum.
        """
        current, spikes = self.training.current, self.training.spikes
        machine, bounds = self.worker.machine, spikes.bounds
        has_batch = current.leads and current.place.stage == 0
        upper, lower = combine(batch.digests) if has_batch else (0, 0)
        return Vote(
            square_norm=0.0,
            loss_sum=0.0,
            tokens=float(batch.tokens) if has_batch else 0.0,
            digest_upper=float(upper),
            digest_lower=float(lower),
            pause=float(machine.wants_pause),
            save=float(machine.wants_save(Tier.SHARED)),
            save_locally=float(machine.wants_save(Tier.LOCAL)),
            writing=float(self.training.is_writing),
            loss_bounds=bounds.loss if bounds else 0.0,
            norm_bounds=bounds.grad_norm if bounds else 0.0,
            spikes=float(spikes.in_a_row) if bounds else 0.0,
            informed=float(bounds is not None),
            valid_tokens=self.validation.tokens if has_batch else 0.0,
            user_errors=float(self.user_code.has_failed),
            batch_balance=self.user_code.balance(current),
            callback_errors=float(self.callbacks.errors),
        )

    def _packed(self, own: list[float], numbers: Tensor | None) -> Tensor:
        """Build this rank's input tensor for the step's final all-reduce, without a GPU sync.

        The CPU values in `own` are copied to the GPU, where the loss and the gradient norm are
        filled in.
        """
        current, counted = self.training.current, self.training.task.counted
        host = torch.tensor(own + [0.0] * 2 * counted, dtype=torch.float64)
        host = host.pin_memory() if self.device.type == "cuda" else host
        given = host.to(self.device, non_blocking=True)
        if current.counted_gradients:
            square = square_norm(current.counted_gradients) / self.training.loss_factor**2
            given[Vote._fields.index("square_norm")] = square
        totals = {"loss_sum": current.totals, "valid_loss_sum": self.validation.totals}
        counts = given[len(own) :].view(2, counted)
        for row, (name, total) in enumerate(totals.items() if current.gives_loss else ()):
            if isinstance(total.loss_sum, Tensor):
                given[Vote._fields.index(name)] = total.loss_sum
            if isinstance(total.counts, Tensor):
                counts[row] = total.counts
        numbers = self.numbers(with_norm=False) if numbers is None else numbers
        return torch.cat((given, numbers.flatten()))


def local_batch_results(numbers: Tensor) -> tuple[LocalBatchResult, ...]:
    """Convert the all-reduced `Voting.numbers` to a loss and gradient norm for each EP group."""
    return tuple(LocalBatchResult(loss, math.sqrt(square)) for loss, square in numbers.tolist())
