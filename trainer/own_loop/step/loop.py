"""The training step of everstep's loop. `step.worker_life` has the code around it."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial

import torch
import torch.distributed as dist
from torch import Tensor

from everstep.elastic.agent.processes import WorkerSpec
from everstep.elastic.faults.in_worker import FaultHook
from everstep.elastic.faults.schema import FaultPhase
from everstep.elastic.protocol.kept_gradients import LocalBatch, count, dealt
from everstep.elastic.protocol.messages import Anomaly
from everstep.health.heartbeat import Activity
from everstep.trainer.config.ramp import samples_before
from everstep.trainer.config.run import RunConfig
from everstep.trainer.own_loop.checkpoint.saver import Saver
from everstep.trainer.own_loop.config.ramp import deferred_samples
from everstep.trainer.own_loop.data.read_ahead import DataThread
from everstep.trainer.own_loop.data.replica_batch import ReplicaBatch
from everstep.trainer.own_loop.data.step_samples import StepSamples
from everstep.trainer.own_loop.rerun import user_errors
from everstep.trainer.own_loop.rerun.machine import Next, Ruling
from everstep.trainer.own_loop.rerun.results import StepResult
from everstep.trainer.own_loop.rerun.user_errors import BatchGroup
from everstep.trainer.own_loop.script.task import task_of
from everstep.trainer.own_loop.step.anomaly_reports import AnomalyReports
from everstep.trainer.own_loop.step.callbacks import Callbacks
from everstep.trainer.own_loop.step.step_data import StepData
from everstep.trainer.own_loop.step.step_faults import StepFaults
from everstep.trainer.own_loop.step.training import Training
from everstep.trainer.own_loop.step.user_code import UserCode, UserCodeFailed
from everstep.trainer.own_loop.step.validation import Validation
from everstep.trainer.own_loop.step.vote import Vote
from everstep.trainer.own_loop.step.voting import Voting, local_batch_results
from everstep.trainer.own_loop.worker.runtime import Worker
from everstep.trainer.process.profiler import Profiler


class StepLoop:
    """The loop that runs the training steps of the current recovery generation."""

    def __init__(
        self,
        config: RunConfig,
        worker: Worker,
        spec: WorkerSpec,
        device: torch.device,
        faults: FaultHook,
        saver: Saver | None,
        metrics: tuple[str, ...] = (),
        reads_ahead: bool = True,
        sources: Mapping[str, str] | None = None,
    ) -> None:
        self._worker, self._clock = worker, spec.clock
        task, health = task_of(config, metrics), config.health
        thread = DataThread(
            health.data_timeout_seconds, partial(worker.in_user_code, Activity.DATA)
        )
        self._user_code = user_code = UserCode(worker.groups, device, config.data.leave_out)
        self.data = StepData(config, task, device, thread, user_code, reads_ahead, sources or {})
        self._faults = StepFaults(faults, worker, spec.clock, lambda: self.training.current)
        self._reports = AnomalyReports(config, worker, spec.clock, lambda: self.training.current)
        self._callbacks = callbacks = Callbacks(
            task.on_step, health.callback_timeout_seconds, worker, thread, self._reports, spec.spool
        )
        self.training = training = Training(
            config,
            worker.groups,
            device,
            in_optimizer=partial(self._faults.fire, FaultPhase.OPTIMIZER),
            saver=saver,
            token=spec.token,
            data_seconds=thread.take_seconds,
            task=task,
            on_step=lambda *done: callbacks.after(self.training.current, *done),
        )
        self._validation = Validation(config.train, worker, training, self.data, user_code)
        in_vote = partial(self._faults.fire, FaultPhase.VOTE)
        self._voting = Voting(
            worker, training, self._validation, user_code, callbacks, device, in_vote
        )
        worker.attach(training, at=self._faults.fire)

    def run(self, collect_garbage: Callable[[int], None], profiler: Profiler | None = None) -> None:
        """Run steps until the last one, or until the ranks agree on a requested pause."""
        machine, rank = self._worker.machine, self._worker.groups.world.rank()
        try:
            while not machine.awaits_plan:
                if profiler is not None:
                    profiler.step_begins(machine.session.step, self.training.current.plan, rank)
                self._step()
                collect_garbage(machine.session.step)
        finally:
            # Building the next model may draw from the generators that are seeded for a sample.
            self.data.forget(finished_too=False)

    def _step(self) -> None:
        worker, training = self._worker, self.training
        step, current = worker.machine.session.step, training.current
        if training.enter_stage(step):
            worker.forget_step_times()
        worker.begin_step()
        self.data.enter(current, training.stage)
        lag = deferred_samples(current.train, current.plan, step)
        current.passes.position = step, samples_before(current.train, step) - lag
        self._reports.count = 0
        self._faults.begin_step()
        current.sync.gather_parameters()
        for round_ in range(1, user_errors.MAX_ROUNDS + 1):
            try:
                self._attempt(again=round_ > 1)
                return
            except UserCodeFailed:
                if not self._reports.continues_after(self._user_code_anomaly(round_)):
                    return
                worker.repeat_step()

    def _attempt(self, again: bool) -> None:
        """Compute one training step, rerun it if its result is anomalous, and apply the update.

        If the controller must handle an anomaly, the step is abandoned instead. Raises
        UserCodeFailed on all ranks if user code failed on any rank.
        """
        worker, current = self._worker, self.training.current
        self._begin_attempt()
        vote, ruling = self._run_local_batch(again)
        is_corrupt = current.check.is_violated
        if is_corrupt and not self._reports.continues_after(self._reports.of_corruption()):
            return
        while ruling.next.is_a_run:
            self._report(ruling)
            worker.repeat_step()
            self._faults.run += 1
            if ruling.next is Next.RUN_ELSEWHERE:
                ruling = self._run_previous_groups_batch()
            else:
                vote, ruling = self._run_local_batch(again=True)
        if ruling.next is Next.GIVE_UP:
            worker.give_up_step(self._reports.of_rerun(ruling.finding))
            return
        self._report(ruling)
        errors = int(vote.callback_errors)
        if errors and (anomaly := self._callbacks.repeat(current, self._user_code, errors)):
            worker.give_up_step(anomaly)
            return
        if ruling.next is Next.SKIP:
            vote = vote._replace(skipped=1.0)
        numbers = (*vote, *self._voting.metric_sums)
        worker.commit(numbers, pause=vote.pause > 0, save=vote.saves, writing=int(vote.writing))

    def _begin_attempt(self, suspect: BatchGroup | None = None) -> None:
        began = self._clock.now()
        self._user_code.begin()
        self._validation.run(suspect)
        self._worker.begin_computing(self._clock.now() - began if self._validation.tokens else 0.0)

    def _run_local_batch(self, again: bool = False) -> tuple[Vote, Ruling]:
        """Run forward, backward, the gradient reduction and the step's final all-reduce.

        `again` marks a rerun, which recomputes all of this replica's samples instead of reusing
        gradients from before a failure.
        """
        worker, current = self._worker, self.training.current
        step = worker.machine.session.step
        batches = current.plan.ep_group_batches(step, current.ep_group)
        batch = self._compute([local.all_fresh for local in batches] if again else batches, again)
        # Take the local result before the gradients of other replicas are added.
        numbers = self._voting.numbers() if again else None
        # The boundary is the one point at which all ranks of a healthy replica can stop (see
        # trainer.own_loop.worker.machine).
        worker.reach_boundary(current.sync.unmixed and not self._user_code.has_failed)
        with worker.groups.launching():
            current.sync.finish(between=partial(self._faults.fire, FaultPhase.GRAD_SYNC))
        self._faults.after_gradient_sync()
        vote, results = self._voting.hold(batch, numbers)
        if vote.user_errors or vote.batch_balance:
            raise UserCodeFailed
        agree = not current.check.sums_differ
        outvoted = None if agree else self._reports.find_outvoted()
        losses = tuple(local_result.loss for local_result in results)
        result = StepResult(losses, vote.loss, vote.grad_norm, agree, outvoted)
        return vote, current.reruns.judge(
            result,
            None if self.training.is_overflow(vote) else result.anomaly(vote.bounds),
            in_a_row=vote.in_a_row + 1,
            local_results=results,
            is_whole=again or not current.plan.is_continued(step),
        )

    def _compute(self, batches: Sequence[LocalBatch], again: bool) -> ReplicaBatch:
        """Run forward and backward on this replica's share of the global batch.

        `batches` has the samples of each context-parallel group in this rank's expert-parallel
        group. `again` marks a rerun, in which no gradient reduction starts during backward, so that
        this replica's own gradients can be inspected.
        """
        worker, current = self._worker, self.training.current
        totals, step = current.totals, worker.machine.session.step
        current.reruns.begin(step, again)
        if again:
            current.clear_gradients()
        else:
            self.training.begin_gradients(step)
        batches = [current.samples_in(local, step) for local in batches]
        length = self.training.stage.train.seq_length
        computed = sum(count(local.kept) + count(local.fresh) for local in batches)
        self._voting.ep_group_tokens = computed * length
        samples = StepSamples(
            current.train, current.plan, self.data.train, self._faults.hook.factors
        )
        batch = self.data.batch(current, samples, batches, step, samples.factors)
        self.data.read_ahead(current, samples, step)
        held = (lambda: True) if again else worker.stop_requested
        current.sync.begin(len(batch.sizes), held)
        self._faults.numerical_faults.begin()
        scale = self.training.loss_factor
        with worker.groups.launching(), current.reruns.kernels(self.training.task.has_user_code):
            loss = current.passes.run(lambda: iter(batch), batch.sizes, length, scale)
        totals.loss_sum += loss * self._faults.numerical_faults.loss_factor
        totals.counts += current.passes.counts
        self._note_loss_errors()
        self.training.sums.gave(totals.loss_sum)
        self.training.sum_tied_gradients()
        return batch

    def _run_previous_groups_batch(self) -> Ruling:
        """Recompute the batch of a neighboring replica, and compare results to find a faulty GPU.

        Each EP group takes the batch of the preceding EP group. Gradients are not all-reduced.
        """
        worker, current = self._worker, self.training.current
        plan, ep_groups = current.plan, list(current.plan.by_ep_group)
        before = ep_groups[ep_groups.index(current.ep_group) - 1]
        batches = [
            local.all_fresh for local in plan.ep_group_batches(worker.machine.session.step, before)
        ]
        if len(batches) != (groups := len(plan.context_groups(current.ep_group))):
            batches = dealt(LocalBatch.of_all(batches).fresh, groups)
        numbers = self._compute_unsynced(batches)
        self._faults.fire(FaultPhase.VOTE)
        if self._user_code.compare(current).failed:
            raise UserCodeFailed
        dist.all_reduce(numbers, group=worker.groups.world)
        return current.reruns.compare(
            local_batch_results(worker.groups.world.read_together(numbers))
        )

    def _compute_unsynced(self, batches: Sequence[LocalBatch]) -> Tensor:
        """Run forward and backward on `batches` without all-reducing the gradients.

        Returns the loss and the squared gradient norm, in the format of `Voting.numbers`.
        """
        worker, current = self._worker, self.training.current
        self._compute(batches, again=True)
        numbers = self._voting.numbers()
        worker.reach_boundary(unmixed=False)
        current.sync.forget()
        worker.hold_gradients()
        return numbers

    def _user_code_anomaly(self, round_: int) -> Anomaly:
        """Diagnose an error in user code by retrying the batch that caused it on all replicas.

        If several batches failed, the first one is retried.
        """
        current, step = self.training.current, self._worker.machine.session.step
        self._note_loss_errors(thorough=True)
        # For validation data and kept gradients, only the count of invalid token IDs is left.
        counts = (current.totals.counts, self._validation.totals.counts)
        has_bad_ids = any(isinstance(counted, Tensor) and bool(counted[-1]) for counted in counts)
        first = self._user_code.compare(current, has_bad_ids)
        self._worker.repeat_step()
        self._start_over()
        suspect = first.first_group(current.plan)
        self._begin_attempt(suspect)
        local_batch = current.plan.ep_group_batches(step, suspect.ep_group)[suspect.number]
        self._compute_unsynced(current.for_all_groups(local_batch))
        self._note_loss_errors(thorough=True)
        second = self._user_code.compare(current)
        self._start_over()
        return self._reports.of(*user_errors.judge(current.plan, step, first, second, round_))

    def _start_over(self) -> None:
        self.training.current.reruns.forget()
        self.data.forget(finished_too=True)

    def _note_loss_errors(self, thorough: bool = False) -> None:
        self._user_code.record(self.training.task.failure(self.training.current.passes, thorough))

    def _report(self, ruling: Ruling) -> None:
        """Report a rerun's diagnosis, if any, to the controller while the step continues."""
        if ruling.finding is not None:
            self._worker.report(self._reports.of_rerun(ruling.finding))
