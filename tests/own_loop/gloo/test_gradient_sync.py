"""The gradient sync and the parameter gather, on DDP's buckets and real groups, against dense sums.

Whole numbers add up exactly in any order, so one wrong element shows. Replicas take unequal shares
of the samples, each sample is a backward pass, and a gradient is the sum over samples. Every rank
finishes its gradients in an order of its own, near to that of backward, and some it never reports.

tests/own_loop/cuda/test_gradient_sync_on_gpus.py runs these ranks on emulated NCCL.
"""

from __future__ import annotations

import os
import random
import threading
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from typing import NamedTuple

import pytest
import torch
from dense import (
    SHAPE,
    cut,
    fill,
    gradients_of,
    integers,
    layout_of,
    normal,
    plan_of,
    run_of,
    same_bits,
    without_a_model,
)
from harness import Cluster, Mismatch, Rank
from planted import plant
from torch import Tensor, nn

from benchmarks.lib.layouts import vacate
from benchmarks.lib.shapes import tensor_specs
from everstep.ntp.layout.atoms import TensorSpec
from everstep.ntp.layout.geometry import ParallelLayout, SlotRef
from everstep.ntp.layout.groups import Coordinate
from everstep.ntp.layout.roles import Holders, part_of
from everstep.ntp.uneven.comm import gloo, sentinel_exchange
from everstep.ntp.uneven.comm.process_groups import ProcessGroups, is_connection_error
from everstep.ntp.uneven.sync.grad_sync import GradientSync
from everstep.trainer.own_loop.step.data_parallel import connect
from everstep.trainer.own_loop.step.shard_state import ShardState

pytestmark = pytest.mark.chaos

SPECS = tensor_specs(SHAPE)


class Job(NamedTuple):
    """The replicas, and which of them hold each optimizer shard."""

    layout: ParallelLayout
    holders: Holders = ()


def job_of(tp_base: int, *active: tuple[int, ...], holders: Holders = ()) -> Job:
    return Job(layout_of(SHAPE, tp_base, *active), holders)


ALL, BOTH = (0, 1, 2, 3), (0, 1)
JOBS = {
    "4+4": job_of(4, ALL, ALL),
    "4+3": job_of(4, ALL, (0, 1, 3)),
    "3+4": job_of(4, (1, 2, 3), ALL),
    "2+2+1": job_of(2, BOTH, BOTH, (1,)),
    "4+3+2": job_of(4, ALL, (0, 2, 3), (1, 3)),
    "4+1": job_of(4, ALL, (2,)),
    "1+2": job_of(4, (3,), (0, 3)),
    "whole_guest_of_reduced_hosts": job_of(4, ALL, (0, 1), (0, 1)),
    "vacant_in_all_three": job_of(4, (1, 2), (2, 3), (1, 2, 3)),
    "nothing_in_common": job_of(4, (0, 1), (2, 3)),
    "lone_3": job_of(4, (0, 1, 3)),
    "three_shards": job_of(1, *[(0,)] * 3, holders=((0,), (1,), (2,))),
    "mirrors_and_an_odd_whole_guest": job_of(1, *[(0,)] * 5, holders=((3, 0), (1, 4))),
    "mirrors_and_a_reduced_guest": job_of(2, BOTH, (1,), *[BOTH] * 3, holders=((0, 3), (2, 4))),
    "reduced_shards_and_two_guests": job_of(
        3, (0, 2), (0, 1, 2), (0, 2), (1,), holders=((2,), (0,))
    ),
}
SAMPLES = (3, 2, 1, 1, 2)
"""Samples that the replicas take."""

TINY, SOME, ONE = 1, 500, 1 << 30
"""Elements of a bucket: each tensor by itself, a few, or all in one."""

Value = Callable[[TensorSpec, int], Tensor]


@dataclass(frozen=True, slots=True)
class Drill:
    """A step, run `times` times: its number, the size of buckets, and an order for every rank.

    The order is that of the model's backward with neighbours exchanged, and a tensor is added to
    without a report with probability `unreported`, both by `seed`. The replica at position `idle`
    has no samples.
    """

    step: int
    bucket_elements: int
    seed: int = 0
    unreported: float = 0.0
    times: int = 1
    idle: int | None = None
    value: Value = integers

    def samples(self, position: int) -> range:
        """The samples of the replica at this position in the layout."""
        first = self.step * sum(SAMPLES) + sum(SAMPLES[:position])
        return range(first, first + SAMPLES[position] * (position != self.idle))

    def gradient(self, spec: TensorSpec, positions: range) -> Tensor:
        """The sum over the samples of these replicas."""
        values = (self.value(spec, n) for each in positions for n in self.samples(each))
        return sum(values, torch.zeros(spec.shape, dtype=torch.float64))

    def weight(self, spec: TensorSpec) -> Tensor:
        """The parameter in this step."""
        return integers(spec, 1000 + self.step)


class Held(NamedTuple):
    """A rank's gradients of the `elements` that it updates, and its model's parameters."""

    gradients: dict[str, Tensor]
    elements: dict[str, range]
    parameters: dict[str, Tensor]


class Model(nn.Module):
    """A chunk without layers, whose forward pass only waits for its parameters."""

    further = None

    def __init__(self, tensors: Iterable[Tensor]) -> None:
        super().__init__()
        self.weights, self.decoder = nn.ParameterList(tensors), nn.Identity()
        self.decoder.layers = nn.ModuleList()

    def forward(self) -> None:
        self.decoder(None)


class Slot:
    """A rank's optimizer and sync, with a backward pass that computes nothing."""

    def __init__(
        self, rank: Rank, groups: ProcessGroups, job: Job, ref: SlotRef, size: int
    ) -> None:
        self.ref, self._rank, self._groups, self._job = ref, rank, groups, job
        self._replica = replica = job.layout.replica(ref.replica)
        self.position = job.layout.replicas.index(replica)
        where = SPECS, replica, ref.slot, torch.float64, rank.device
        state = ShardState(*where, part=part_of(job.holders, ref.replica), bucket_elements=size)
        self.optimizer, self.tensors = without_a_model(state, torch.float64)
        self.model = Model(self.tensors.values())
        self.sync = self._connected()

    def reconnect(self, generation: int) -> None:
        """Continue in new groups, with the same buckets."""
        self.sync.close()
        adopt(self._rank, self._groups, self._job, self.ref, generation)
        self.sync = self._connected()

    def _connected(self) -> GradientSync:
        plan, place = plan_of(*self._job), Coordinate(self.ref.replica, 0, self.ref.slot)
        return connect(plan, place, self._groups, [self.optimizer], [self.model], SPECS, False)

    def begin(self, drill: Drill, held: Callable[[], bool] = lambda: False) -> None:
        """Begin a step, as if the one before had given the master parameters their values."""
        state = self.optimizer.state
        fill(state.shards, self._replica, state.master, drill.weight)
        self.optimizer.publish()
        torch._foreach_zero_([each.gradients for each in self.optimizer.buckets])
        self.sync.gather_parameters()
        self.sync.begin(len(drill.samples(self.position)), held)

    def backward(self, drill: Drill) -> Iterator[str]:
        """Run all passes of a step; yields the name of each tensor after it was added to."""
        chance = random.Random(f"{drill.seed} {self.ref}")
        unreported = [spec.name for spec in SPECS if chance.random() < drill.unreported]
        for sample in drill.samples(self.position):
            places = {spec: i + chance.uniform(0, 4) for i, spec in enumerate(SPECS)}
            for spec in sorted(places, key=lambda each: -places[each]):
                tensor = self.tensors[spec.name]
                gradient = cut(spec, self._replica, self.ref.slot, drill.value(spec, sample))
                if spec.name in unreported:
                    tensor.main_grad += gradient.to(tensor.device)
                else:
                    tensor.backward(gradient.to(tensor.device))
                yield spec.name

    def compute(self, drill: Drill, held: Callable[[], bool] = lambda: False) -> None:
        """A step up to the end of backward."""
        self.begin(drill, held)
        if drill.samples(self.position):
            self.model()
        for _ in self.backward(drill):
            pass

    def finish(self) -> Held:
        """The rest of the step. Before its vote, a rank may be answering others."""
        betweens: list[int] = []
        self.sync.finish(lambda: betweens.append(1))
        assert betweens == [1]
        self._rank.meet(self._groups)
        return Held(
            {name: each.cpu() for name, each in gradients_of(self.optimizer).items()},
            {each.spec.name: each.elements for each in self.optimizer.state.shards.placements},
            {name: each.detach().to("cpu", copy=True) for name, each in self.tensors.items()},
        )

    def check_unmixed(self, drill: Drill) -> None:
        """Raise Mismatch unless the gradients that count are those of this replica's samples."""
        own = range(self.position, self.position + 1)
        specs = [spec for spec in SPECS if spec.axis or self.ref.slot == self._replica.active[0]]
        same_bits(
            f"{self.ref}",
            {spec.name: self.tensors[spec.name].main_grad.cpu() for spec in specs},
            {e.name: cut(e, self._replica, self.ref.slot, drill.gradient(e, own)) for e in specs},
        )


def adopt(rank: Rank, groups: ProcessGroups, job: Job, ref: SlotRef, generation: int = 1) -> None:
    rank.adopt(groups, job.layout, ref, generation, holders=job.holders)


def joined(
    rank: Rank, groups: ProcessGroups, job: Job, ref: SlotRef, size: int, generation: int = 1
) -> Slot:
    """A slot in new groups."""
    adopt(rank, groups, job, ref, generation)
    return Slot(rank, groups, job, ref, size)


def sync_rank(
    rank: Rank, job: Job, drills: tuple[Drill, ...], as_if_large: bool, trap: str | None
) -> list[Held]:
    plant(trap)
    if as_if_large:
        gloo.STAR_LIMIT_BYTES = sentinel_exchange.WHOLE_BYTES = 0
    ref, groups, results = job.layout.slots()[rank.rank], rank.groups(), []
    adopt(rank, groups, job, ref)
    for drill in drills:
        slot = Slot(rank, groups, job, ref, drill.bucket_elements)
        # Other values first, so that what is left over from a step shows in the next.
        for earlier in reversed(range(drill.times)):
            slot.compute(replace(drill, step=drill.step + earlier))
            held = slot.finish()
        results.append(held)
    return results


def check_step(job: Job, got: list[Held], drill: Drill) -> None:
    """Raise Mismatch unless every rank has exactly its run of the dense sum, and all of its
    parameters."""
    dense = {spec: drill.gradient(spec, range(len(job.layout.replicas))) for spec in SPECS}
    for ref, held in zip(job.layout.slots(), got, strict=True):
        own = partial(cut, layout=job.layout.replica(ref.replica), slot=ref.slot)
        same_bits(
            f"gradients of step {drill.step}, {ref}",
            {name: each.flatten() for name, each in held.gradients.items()},
            {s.name: run_of(own(s, whole=dense[s]), held.elements[s.name]) for s in SPECS},
        )
        weights = {spec.name: own(spec, whole=drill.weight(spec)) for spec in SPECS}
        same_bits(f"parameters of step {drill.step}, {ref}", held.parameters, weights)
    copies = len(job.holders[0]) if job.holders else len(job.layout.replicas)
    for spec in (each for each in SPECS if each.axis):
        if sum(len(each.elements[spec.name]) for each in got) != copies * dense[spec].numel():
            raise Mismatch(f"the ranks do not hold {copies} copies of {spec.name}")


DRILLS = (
    Drill(step=0, bucket_elements=TINY),
    Drill(step=1, bucket_elements=ONE, times=2),
    Drill(step=2, bucket_elements=SOME, unreported=0.1, idle=0),
    Drill(step=3, bucket_elements=SOME, idle=1),
)


def check_sync(
    cluster: Cluster,
    job: Job,
    trap: str | None = None,
    as_if_large: bool = False,
    drills: tuple[Drill, ...] = DRILLS,
) -> None:
    """Raise Mismatch unless every rank ends each step with exactly what `check_step` says."""
    results = cluster.run(sync_rank, len(job.layout.slots()), job, drills, as_if_large, trap)
    for drill, *got in zip(drills, *results, strict=True):
        check_step(job, got, drill)


@pytest.mark.parametrize("name", JOBS)
def test_sums_and_parameters_are_exact_on_every_rank(cluster: Cluster, name: str) -> None:
    check_sync(cluster, JOBS[name])


@pytest.mark.parametrize("name", ["1+2", "2+2+1", "mirrors_and_an_odd_whole_guest"])
def test_sum_of_large_tensors_is_exact(cluster: Cluster, name: str) -> None:
    check_sync(cluster, JOBS[name], as_if_large=True)


def check_same_bits(cluster: Cluster, job: Job) -> None:
    """All copies of a sum that is rounded have the same bits, whatever the order of backward."""
    drills = tuple(Drill(0, SOME, seed, value=normal) for seed in (1, 2))
    results = cluster.run(sync_rank, len(job.layout.slots()), job, drills, False, None)
    for spec in SPECS:
        dense = drills[0].gradient(spec, range(len(job.layout.replicas))).flatten()
        numbers, first = (
            torch.arange(len(dense)).view(spec.shape),
            torch.full_like(dense, torch.nan),
        )
        for ref, of_rank in zip(job.layout.slots(), results, strict=True):
            own = cut(spec, job.layout.replica(ref.replica), ref.slot, numbers)
            for held in of_rank:
                at, got = run_of(own, held.elements[spec.name]), held.gradients[spec.name].flatten()
                first[at] = torch.where(first[at].isnan(), got, first[at])
                same_bits(f"{ref}", {spec.name: got}, {spec.name: first[at]})
        torch.testing.assert_close(first, dense, rtol=0, atol=1e-13)


@pytest.mark.parametrize("name", ["vacant_in_all_three", "mirrors_and_an_odd_whole_guest"])
def test_all_copies_get_the_same_bits_whatever_the_order_of_backward(
    cluster: Cluster, name: str
) -> None:
    check_same_bits(cluster, JOBS[name])


def late_rank(rank: Rank, job: Job, last: int) -> Held:
    """Replica `last` begins its backward when all others have ended theirs."""
    slot, store = (
        joined(rank, rank.groups(), job, job.layout.slots()[rank.rank], TINY),
        rank.store(),
    )
    drill = Drill(0, TINY)
    slot.begin(drill)
    slot.model()
    if slot.ref.replica == last:
        store.wait([str(ref) for ref in job.layout.slots() if ref.replica != last])
    for _ in slot.backward(drill):
        pass
    store.set(str(slot.ref), "done")
    return slot.finish()


@pytest.mark.parametrize("last", [0, 1])
@pytest.mark.parametrize(
    "job",
    [
        job_of(2, BOTH, BOTH),
        job_of(2, BOTH, (1,)),
        job_of(1, *[(0,)] * 3, holders=((0,), (2,))),
    ],
    ids=["copies", "guest", "shards"],
)
def test_backward_never_waits_for_another_replica(cluster: Cluster, job: Job, last: int) -> None:
    results = cluster.run(late_rank, len(job.layout.slots()), job, last)
    check_step(job, results, Drill(0, TINY))


def meet_in_the_store(rank: Rank) -> None:
    store = rank.store()
    store.set(f"here {rank.rank}", "")
    store.wait([f"here {each}" for each in range(rank.size)])


def holding_rank(rank: Rank, job: Job, held: bool) -> Held:
    """Stop at the end of backward, and take the step up again in new groups with what was kept."""
    groups, drill = rank.groups(), Drill(0, SOME)
    slot = joined(rank, groups, job, job.layout.slots()[rank.rank], SOME)
    slot.compute(drill, lambda: held)
    if rank.device.type == "cuda":
        # A gather that has not ended by now is not trusted.
        torch.cuda.current_stream().synchronize()
    assert slot.sync.unmixed
    meet_in_the_store(rank)
    groups.abort()
    slot.sync.abandon()
    assert not slot.sync.unmixed
    slot.check_unmixed(drill)
    slot.reconnect(2)
    slot.sync.gather_parameters()
    slot.sync.begin(0)
    return slot.finish()


@pytest.mark.parametrize("held", [True, False])
@pytest.mark.parametrize("name", ["2+2+1", "mirrors_and_an_odd_whole_guest"])
def test_a_replica_keeps_its_gradients_until_the_sync_is_finished(
    cluster: Cluster, name: str, held: bool
) -> None:
    job = JOBS[name]
    check_step(job, cluster.run(holding_rank, len(job.layout.slots()), job, held), Drill(0, SOME))


def bereft_rank(rank: Rank, job: Job, after: Job, lost: SlotRef, reports: int, size: int) -> Held:
    """`lost` dies after so many `reports`, or else in the middle of its sync. The others continue
    as the job `after`."""
    groups, drill = rank.groups(), Drill(0, size)
    slot = joined(rank, groups, job, job.layout.slots()[rank.rank], size)
    slot.begin(drill)
    slot.model()
    meet_in_the_store(rank)

    def die() -> None:
        rank.store().set("lost", "")
        os._exit(1)

    # Over NCCL nothing ends by itself. A worker aborts its groups when it is told of the loss.
    told = threading.Thread(target=lambda: (rank.store().wait(["lost"]), groups.abort()))
    if rank.device.type == "cuda" and slot.ref != lost:
        told.start()
    for count, _ in enumerate(slot.backward(drill)):
        if slot.ref == lost and count == reports:
            die()
    if slot.ref == lost:
        slot.sync.finish(die)
    with pytest.raises((RuntimeError, ValueError)) as caught:
        slot.finish()
    if told.ident:
        told.join()
    assert is_connection_error(caught.value), caught.value
    groups.abort()
    slot = joined(rank, groups, after, slot.ref, size, 2)
    slot.compute(Drill(1, size))
    return slot.finish()


REPORTS = SAMPLES[1] * len(SPECS)


def check_loss(cluster: Cluster, job: Job, after: Job, reports: int, size: int) -> None:
    slots = job.layout.slots()
    (lost,) = set(slots) - set(after.layout.slots())
    arguments = job, after, lost, reports, size
    results = cluster.run(bereft_rank, len(slots), *arguments, dies={slots.index(lost)})
    check_step(after, [each for each in results if each is not None], Drill(1, size))


@pytest.mark.parametrize(
    ("reports", "size"), [(0, SOME), (REPORTS - 15, TINY), (REPORTS - 2, SOME), (REPORTS, TINY)]
)
def test_a_loss_within_backward_shows_at_its_end(cluster: Cluster, reports: int, size: int) -> None:
    job = job_of(2, BOTH, BOTH)
    check_loss(cluster, job, Job(vacate(job.layout, SlotRef(1, 1))), reports, size)


@pytest.mark.parametrize("reports", [REPORTS - 15, REPORTS])
@pytest.mark.parametrize("holders", [((1, 2), (0, 3)), ((0, 2), (3, 4))], ids=["owner", "guest"])
def test_so_does_a_loss_beside_optimizer_shards(
    cluster: Cluster, holders: Holders, reports: int
) -> None:
    check_loss_beside_shards(cluster, holders, reports)


def check_loss_beside_shards(cluster: Cluster, holders: Holders, reports: int) -> None:
    """The second of five replicas is lost."""
    job = job_of(1, *[(0,)] * 5, holders=holders)
    others = tuple(each for each in job.layout.replicas if each.replica != 1)
    check_loss(cluster, job, Job(ParallelLayout(1, others), ((4, 2), (0, 3))), reports, SOME)


class Interrupted(Exception):
    """A step was given up."""


def giving_up_rank(rank: Rank, job: Job, ends: tuple[int, ...]) -> Held:
    """Give a step up at each of `ends`, this rank a little later than others, then do one.

    The buckets stay the same throughout, with whatever DDP had counted.
    """
    groups, ref = rank.groups(), job.layout.slots()[rank.rank]
    slot = joined(rank, groups, job, ref, SOME)
    for generation, end in enumerate(ends, start=2):
        try:
            slot.begin(Drill(generation, SOME))
            for count, _ in enumerate(slot.backward(Drill(generation, SOME))):
                if count == end + rank.rank:
                    raise Interrupted
            slot.sync.finish(between=_interrupt)
        except (Interrupted, RuntimeError) as error:
            assert isinstance(error, Interrupted) or is_connection_error(error)
        groups.abort()
        slot.sync.abandon()
        slot.sync.abandon()
        slot.reconnect(generation)
    slot.compute(Drill(0, SOME))
    return slot.finish()


def _interrupt() -> None:
    raise Interrupted


@pytest.mark.parametrize("name", ["2+2+1", "mirrors_and_an_odd_whole_guest"])
def test_a_step_may_be_given_up_anywhere(cluster: Cluster, name: str) -> None:
    job, ends = JOBS[name], (0, 3, len(SPECS), 2 * len(SPECS) - 4, 5 * len(SPECS))
    check_step(job, cluster.run(giving_up_rank, len(job.layout.slots()), job, ends), Drill(0, SOME))
