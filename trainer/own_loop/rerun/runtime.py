"""Connects the rerun state machine with the training loop, and finds the GPU that caused an error.

Every rank has a `Reruns` object, and all of them reach the same decisions. The collectives in this
module run only after an anomaly, such as a NaN or a spike. With expert or context parallelism, the
state machine treats a whole EP group as one replica, because no smaller set of ranks can rerun a
batch by itself.

If a persistent error cannot be traced to one GPU, its whole replica is removed. That can happen
when:

- Only one parameter's gradient is wrong, and no other rank of the replica receives that gradient.
- The result is wrong but finite, and the replica that reruns the step has a different TP degree.
- Reruns are compared with a tolerance, and the error only flips a sign or is below four times the
  tolerance. With the default `rerun.tolerance`, everstep still locates small errors by comparing
  deterministic reruns bitwise, unless a script or `model.provider` builds the model.

Spike detection is off during warmup, and starts over after a start or a rollback. In a job with
several replicas, a false alarm reruns the step three times before the policy applies. A float16
overflow lowers the loss scale, and triggers a rerun only once the scale is at its minimum.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import torch
import torch.distributed as dist
from torch import Tensor

from everstep.elastic.config.numerics import RerunConfig
from everstep.elastic.protocol.anomalies import AnomalyKind, Diagnosis, Remedy
from everstep.elastic.protocol.frozen_plan import OwnLoopPlan
from everstep.elastic.protocol.topology import Member
from everstep.ntp.layout.groups import Coordinate
from everstep.ntp.uneven.comm.partial_sums import PartialSums, Trace
from everstep.ntp.uneven.comm.process_groups import ProcessGroups
from everstep.trainer.numerics.culprit import CLEARLY, FirstWrong, find_culprit
from everstep.trainer.own_loop.rerun.machine import Finding, Next, RerunMachine, RerunState, Ruling
from everstep.trainer.own_loop.rerun.results import LocalBatchResult, StepResult

MAX_TOLERANCE = 0.01
"""The largest default of `rerun.tolerance`. It suffices for 16-bit floats, because the loss and the
gradient norm average their rounding errors."""


class Reruns:
    """One rank's part in rerunning steps with a NaN or a spike, and in finding the faulty GPU.

    A new one is created whenever the job is reconfigured. `place` is the rank's coordinate. `sums`
    records checksums of the tensors that the rank exchanges. `patience` is the number of
    consecutive spikes that cause a rollback. `rounding` is the relative rounding error to expect
    between parallel layouts in the model's precision.
    """

    def __init__(
        self,
        settings: RerunConfig,
        patience: int,
        rounding: float,
        plan: OwnLoopPlan,
        place: Coordinate,
        groups: ProcessGroups,
        device: torch.device,
        sums: PartialSums,
    ) -> None:
        self._switches_kernels = False
        if settings.tolerance is None and device.type != "cpu" and settings.mode != "disabled":
            if plan.keeps_kernels:
                torch.use_deterministic_algorithms(True)
            else:
                # Determinism statistics must describe the kernels that the job trains with.
                self._switches_kernels = settings.mode == "validate_results"
                settings = settings.model_copy(update={"tolerance": min(rounding, MAX_TOLERANCE)})
        # Whether the current step is suspect, and whether its reruns are bitwise reproducible.
        self._is_suspect = self._are_exact = False
        size = plan.ep_group_size
        ep_groups = [
            [(replica.replica % size, replica.shards) for replica in ep_group]
            for ep_group in plan.by_ep_group.values()
        ]
        self.are_alike = all(layout == ep_groups[0] for layout in ep_groups)
        # NCCL's order of summation depends on the group, and on an element's offset in its tensor.
        tolerance = 0.0 if self.are_alike and not groups.world.queues else rounding
        self._machine = RerunMachine(
            settings, len(ep_groups), patience, tolerance, plan.pending_rerun
        )
        # The setting is chosen for loss and gradient norm, which average rounding errors out. A
        # single tensor can differ by more, so it is allowed at least the rounding of its dtype.
        self._trace_tolerance = max(settings.tolerance, rounding) if settings.tolerance else 0.0
        sums.takes_norms = bool(settings.tolerance)
        self._plan, self._place = plan, place
        self._groups, self._device, self._sums = groups, device, sums
        # The traces of the last run of the own local batch, of the run before it, and of the run of
        # another replica's local batch.
        self._own = self._before = self._elsewhere = Trace()
        self._local_results: tuple[LocalBatchResult, ...] = ()
        self._step = 0

    @property
    def difference(self) -> float | None:
        """The relative difference between the last step and its rerun, if all steps are rerun."""
        return self._machine.difference

    def begin(self, step: int, again: bool) -> None:
        """Record that a run of `step` begins. `again` is true for a rerun."""
        self._step = step
        self._machine.begin(step)
        self._sums.begin(again)
        self._is_suspect = again or self._machine.state is not RerunState.INITIAL_RUN

    @contextmanager
    def kernels(self, has_user_code: bool) -> Iterator[None]:
        """Use deterministic kernels within the block if the step is suspect.

        User code may call an operator that has no deterministic kernel. That only causes a warning,
        because an error would end the job at its first suspect step.
        """
        is_on = torch.are_deterministic_algorithms_enabled()
        if is_on or not (self._switches_kernels and self._is_suspect):
            yield
            return
        self._are_exact = not has_user_code
        torch.use_deterministic_algorithms(True, warn_only=has_user_code)
        try:
            yield
        finally:
            torch.use_deterministic_algorithms(False)

    def forget(self) -> None:
        """Discard the results of the current step and its reruns, after an error in user code."""
        self._machine.forget()

    def judge(
        self,
        result: StepResult,
        anomaly: AnomalyKind | None,
        *,
        in_a_row: int,
        local_results: tuple[LocalBatchResult, ...],
        is_whole: bool,
    ) -> Ruling:
        """Decide whether to apply, rerun or abandon a step, using `RerunMachine.judge`.

        `local_results` has each replica's loss and gradient norm for its own batch, if known.
        """
        ruling = self._machine.judge(result, anomaly, in_a_row, is_whole)
        if ruling.next is not Next.COMMIT or ruling.finding is not None:
            self._local_results = local_results
            self._before, self._own = self._own, self._sums.trace()
        if ruling.finding is not None and ruling.finding.diagnosis is Diagnosis.TRANSIENT:
            self._sums.is_thorough = True
        return ruling

    def compare(self, computed: Sequence[LocalBatchResult]) -> Ruling:
        """Decide the next action after each replica has recomputed another replica's batch.

        ``computed[i]`` is the result of replica i for the batch of replica i - 1.
        """
        self._elsewhere = self._sums.trace()
        return self._machine.compare(self._local_results, (*computed[1:], computed[0]))

    def suspects(self, finding: Finding) -> tuple[Member, ...]:
        """Return the worker that computed a wrong result. All ranks must call this together.

        If only the replica is known, all its workers are returned. The result is empty if no GPU is
        at fault, or if a transient error cannot be traced to one GPU.
        """
        pending_rerun = self._plan.pending_rerun
        if finding.diagnosis is Diagnosis.TRANSIENT:
            if pending_rerun is not None and pending_rerun.step == self._step:
                # The earlier runs were in a previous generation, so their traces are gone.
                return pending_rerun.suspects if len(pending_rerun.suspects) == 1 else ()
            return self._culprit(*self._first_difference(self._before))
        if finding.diagnosis is Diagnosis.PERSISTENT and finding.replica is None:
            return pending_rerun.suspects if pending_rerun is not None else ()
        if finding.diagnosis is Diagnosis.UNDECIDED and finding.remedy is Remedy.REDO:
            all_workers = tuple(member for _, member in self._plan.placement)
            return self._culprit(self._own.first_not_finite()) or all_workers
        if finding.diagnosis is Diagnosis.UNDECIDED and finding.remedy is Remedy.HALT:
            return (
                pending_rerun.suspects
                if pending_rerun is not None and pending_rerun.step == self._step
                else ()
            )
        if finding.replica is None:
            return ()
        ep_groups = list(self._plan.by_ep_group)
        wrong = ep_groups[finding.replica]
        whole_ep_group = tuple(member for _, member in self._plan.ep_group_row(wrong))
        if not self.are_alike:
            return self._culprit(self._own.first_not_finite()) or whole_ep_group
        right = self._trace_of(ep_groups[(finding.replica + 1) % len(ep_groups)])
        if self._plan.ep_group_of(self._place.replica) != wrong:
            right = self._own
        found = self._culprit(*self._first_difference(right))
        if not found and self._are_exact:
            # Both runs were deterministic, so the smallest difference counts.
            found = self._culprit(self._own.first_difference(right))
        return found or whole_ep_group

    def _first_difference(self, other: Trace) -> tuple[int | None, bool]:
        """Find the first tensor whose checksum differs between two runs of a step on this rank.

        Returns its position, and whether it exceeds the tolerance by a wide margin. A narrow margin
        does not show that this rank is faulty, because a small error spreads to all ranks and grows
        until any of them exceeds the tolerance.
        """
        first = self._own.first_difference(other, self._trace_tolerance)
        return first, first == self._own.first_difference(other, CLEARLY * self._trace_tolerance)

    def _culprit(self, first: int | None, is_clear: bool = True) -> tuple[Member, ...]:
        """Return the worker that first sent an incorrect tensor, if it can be identified.

        `first` is the index of this rank's first incorrect tensor among those that it exchanged.
        `is_clear` is false if that tensor barely exceeded the tolerance, in which case this rank is
        not blamed.
        """
        table = torch.zeros(len(self._plan.placement), 2, dtype=torch.float64, device=self._device)
        coordinates = [coordinate for coordinate, _ in self._plan.placement]
        if first is not None:
            sign = [first + 1.0, float(self._own.is_foreign[first] or not is_clear)]
            table[coordinates.index(self._place)] = torch.tensor(sign)
        dist.all_reduce(table, group=self._groups.world)
        signs = {
            coordinate: FirstWrong(int(number) - 1 if number else None, bool(is_foreign))
            for coordinate, (number, is_foreign) in zip(
                coordinates, self._groups.world.read_together(table).tolist(), strict=True
            )
        }
        culprit = find_culprit(signs)
        return tuple(member for coordinate, member in self._plan.placement if coordinate == culprit)

    def _trace_of(self, ep_group: int) -> Trace:
        """Fetch the tensor checksums of this rank's counterpart in the EP group `ep_group`.

        The counterpart recorded them while its group recomputed the batch of the preceding EP
        group.
        """
        mine = self._elsewhere
        length = torch.tensor([len(mine.sums)], device=self._device)
        dist.all_reduce(length, dist.ReduceOp.MAX, group=self._groups.world)
        own = self._plan.ep_group_of(self._place.replica)
        coordinates = [coordinate for coordinate, _ in self._plan.ep_group_row(own)]
        size = len(coordinates), int(self._groups.world.read_together(length))
        table: Tensor = torch.zeros(size, dtype=torch.float64, device=self._device)
        row = coordinates.index(self._place)
        if own == ep_group:
            table[row, : len(mine.sums)] = torch.tensor(mine.sums, dtype=torch.float64)
        dist.all_reduce(table, group=self._groups.world)
        sums = tuple(self._groups.world.read_together(table)[row, : len(self._own.sums)].tolist())
        return Trace((), self._own.is_foreign, sums)
