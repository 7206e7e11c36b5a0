"""Plans for the published jobs through random failures and repairs, on nodes of 8 and racks of 72.

The checks share no logic with the planner. They take from it only the model's sizes per rank
(`load_of`), and derive ranks, domains and the peak of memory from the plan.
"""

from collections import Counter
from dataclasses import replace
from itertools import accumulate, product
from operator import sub
from random import Random

import pytest
from megatron_cluster import Cluster

from benchmarks.lib.megatron_losses import MODELS, PublishedJob
from everstep.elastic.planning import choice
from everstep.elastic.planning.costs import guest_sizes, memory, step
from everstep.elastic.planning.placing import domains, full_replicas, locality
from everstep.elastic.planning.shape.model_sizes import GuestSize, load_of
from everstep.elastic.protocol.gpu_memory import MemoryProfile
from everstep.elastic.protocol.plan import NoPlan

KINDS = list(product(MODELS, (False, True)))
GPUS = dict(zip(MODELS, ((256, 512, 2048), (512, 1024, 2048), (1536, 2048)), strict=True))
EVENTS = 6
SAMPLE = range(36)


def pieces(items, size):
    return [items[start : start + size] for start in range(0, len(items), size)]


def activations(shape, pipeline, load, microbatches, group, recomputed):
    """The most that any stage keeps in Megatron's schedule, pass by pass."""
    stages, chunks, order = pipeline.stages, pipeline.chunks, []
    for size in groups(stages, microbatches, group) if chunks > 1 else [microbatches]:
        order += [chunk for chunk in range(chunks) for _ in range(size)]
    swiglu, whole = recomputed
    others = load.kept / load.layers - swiglu * load.swiglu
    layers = [load.layer_input] * whole + [others] * (load.layers - whole)
    slivers = [layer / chunks for layer in layers for _ in range(chunks)]
    of_chunks, peak = list(map(sum, pieces(slivers, load.layers))), 0
    added = [0, *accumulate(of_chunks[chunk] for chunk in order)]
    freed = [0, *accumulate(of_chunks[-1 - chunk] for chunk in order)]
    for later_stages in range(stages):
        warmup = 2 * later_stages + (chunks - 1) * group if chunks > 1 else later_stages
        kept = max(map(sub, added[min(warmup + 1, len(order)) :], freed))
        peak = max(peak, kept + load.logits * (later_stages == 0))
    return (peak + (load.whole_layer if whole else load.recomputed)) / shape.megatron.context


def groups(stages, microbatches, largest):
    """The fewest groups of `stages` to `largest` microbatches, the first ones full, or None."""
    sizes = [stages] * -(-microbatches // largest)
    for index in range(len(sizes)):
        sizes[index] += max(0, min(largest - stages, microbatches - sum(sizes)))
    return sizes if sum(sizes) == microbatches else None


def full_peak(shape, replicas, guests=0, samples=0, group=0, recomputed=(False, 0)):
    """bfloat16 weights, float32 gradients, a shard of Adam's state, and the guests' messages."""
    rules, group = shape.megatron, group or shape.stages
    load = load_of(rules.model, shape.stages, None)
    dense, experts = load.parameters
    shard = dense / replicas + experts / (replicas // rules.replicas_together)
    microbatches = -(-(samples or shape.global_batch_size) * rules.context // replicas)
    while not groups(shape.stages, microbatches, group):
        microbatches += 1
    state = 6 * (dense + experts) + (12 + 2 * bool(guests) + 4 * guests) * shard
    return state + activations(shape, shape, load, microbatches, group, recomputed)


def guest_peak(shape, size, guest):
    load, count = load_of(shape.megatron.model, shape.stages, size), guest.microbatches
    group = next((n for n in range(size.stages, count + 1) if groups(size.stages, count, n)), None)
    return 6 * sum(load.parameters) + activations(shape, size, load, count, group, guest.recomputed)


class Run:
    """One job, whose GPUs have between 1% and 60% more memory than it needs without failures."""

    def __init__(self, seed):
        self.seed, self.rng = seed, (rng := Random(seed))
        model, self.racks = KINDS[seed % len(KINDS)]
        job = PublishedJob(model, rng.choice(GPUS[model]), self.racks)
        shape, self.devices = job.on_cluster(spare_domains=rng.choice((0, 0, 1, 2)))
        self.memory = full_peak(shape, shape.replicas) * rng.uniform(1.01, 1.6)
        rules = replace(shape.megatron, memory=MemoryProfile(self.memory, self.memory))
        if not rules.neighbors and rng.random() < 0.5:  # --tp-comm-overlap
            rules = replace(rules, neighbors=shape.tensor, neighbors_share_host=not self.racks)
        if seed % 5 == 0:  # Guests could hide a replica that was dropped needlessly.
            rules = replace(rules, guests=None)
        self.shape = replace(shape, megatron=rules, batch_tolerance=rng.choice((0.0, 0.02)))
        self.block = max(shape.tensor, rules.neighbors)
        self.needs_host = not self.racks or rules.neighbors == shape.tensor == 4
        self.seen = Counter()

    def play(self):
        cluster, outages = Cluster(self.shape, devices=self.devices), []
        self.check_plan(cluster.plans[1], set())
        for _ in range(EVENTS):
            if outages and self.rng.random() < 0.3:
                outages.pop(self.rng.randrange(len(outages)))
            else:
                outages.append(self.draw_outage())
            lost = set().union(*outages)
            self.check_plan(plan := cluster.plan(*lost), lost)
        if not isinstance(plan, NoPlan):
            cluster.plans.clear()
            self.check(cluster.plan(*lost).throughput == plan.throughput, "history matters")
        return self.seen

    def draw_outage(self):
        """The numbers of one GPU or of many, of one node or of several, or of 72 adjacent GPUs."""
        node = 4 if self.racks else 8
        size, count = self.rng.choice(((1, 1), (1, 1), (1, 12), (node, 1), (node, 3), (72, 1)))
        return set().union(*self.rng.sample(pieces(range(len(self.devices)), size), count))

    def check(self, holds, problem):
        assert holds, f"seed {self.seed}: {problem}"

    def domain(self, device):
        return device.node // 18 if self.racks else device.node

    def unit(self, device):
        """What the ranks of a block must share."""
        return device.node if self.needs_host else self.domain(device)

    def check_plan(self, plan, lost):
        shape, healthy = self.shape, {d for n, d in enumerate(self.devices) if n not in lost}
        if isinstance(plan, NoPlan):
            most = self.replicas_on(healthy)
            self.check(not most or full_peak(shape, most) > self.memory, plan.reason)
            self.seen["no plan"] += 1
            return
        self.seen["guests" if plan.guests else "full" if plan.throughput == 1 else "fewer"] += 1
        self.check(healthy >= {member.device for member in plan.members}, "a lost GPU has a rank")
        self.check_domains(plan)
        self.check_packing(plan, healthy)
        self.check_memory(plan)

    def check_domains(self, plan):
        spots = {(place[:2], self.domain(member.device)) for place, member in plan.placement}
        self.check(len(spots) == len(dict(spots)), "a TP group spans domains")
        by_rank = sorted(plan.whole_placement, key=lambda each: each.coordinate.stage)
        for block in pieces([member.device for _, member in by_rank], self.block):
            self.check(len(set(map(self.unit, block))) == 1, "neighbors are apart")
            self.check(block == sorted(block) or not self.shape.megatron.neighbors, "out of order")

    def replicas_on(self, devices):
        shape, together = self.shape, self.shape.megatron.replicas_together
        blocks = sum(count // self.block for count in Counter(map(self.unit, devices)).values())
        replicas = blocks * self.block // (shape.tensor * shape.stages)
        return min(shape.replicas, replicas - replicas % together)

    def check_packing(self, plan, healthy):
        """A replica that could be full is given up only for guests that make the job faster."""
        whole, most = len(plan.full_tp_replicas), self.replicas_on(healthy)
        is_faster = plan.guests and plan.throughput > step.plan_step(self.shape, most).throughput
        self.check(is_faster if plan.guests else whole == most, "failures are not packed")

    def check_memory(self, plan):
        shape, whole, planned = self.shape, plan.full_tp_replicas, plan.megatron
        samples = sum(map(dict(zip(plan.rows, plan.batch_split, strict=True)).get, whole))
        steps = [(samples, planned.microbatch_group, planned.recomputed)]
        if planned.deferred:
            larger = samples + planned.deferred + planned.caught_up
            steps.append((larger, planned.catch_up_group, planned.catch_up_recomputed))
        peak = max(full_peak(shape, len(whole), len(plan.guests), *each) for each in steps)
        self.check(peak <= self.memory, "full replicas exceed memory")
        self.seen["recomputing"] += any(it.recomputed for it in (planned, *plan.guests))
        self.seen["fewer stages"] += bool(plan.shorter_replicas)
        for guest in plan.guests:
            stages, chunks = guest.stages or shape.stages, guest.chunks or shape.chunks
            degree = len(plan.rows[guest.replicas[0]]) // stages
            peak = guest_peak(shape, GuestSize(len(guest.replicas), degree, stages, chunks), guest)
            self.check(peak <= self.memory, "a guest exceeds memory")


@pytest.mark.parametrize(
    "seeds", [SAMPLE, pytest.param(range(2000), marks=pytest.mark.chaos)], ids=len
)
def test_no_plan_breaks_a_domain_or_exceeds_memory(seeds):
    seen = sum((Run(seed).play() for seed in seeds), Counter())
    print(f"plans: {dict(seen)}")
    kinds = "full", "fewer", "guests", "recomputing", "fewer stages"
    assert min(seen[kind] for kind in kinds) > len(seeds) / 4, seen


@pytest.mark.parametrize(
    ("owner", "name", "bug", "problem"),
    [
        (domains.Domains, "of", lambda *_: 0, "spans domains"),
        (locality, "_on_host", lambda *_: 1, "neighbors are apart"),
        (locality.Locality, "ordered", lambda *_: 1, "out of order"),
        (full_replicas, "capacity", lambda gpus, size: domains.capacity(gpus, 8), "not packed"),
        (choice, "whole_memory_problem", lambda *_: "", "full replicas exceed memory"),
        (guest_sizes, "guest_memory_problem", lambda *_: "", "a guest exceeds memory"),
        (step, "whole_fits", lambda *_: [memory.Fit(group=15)], "full replicas exceed memory"),
    ],
)
def test_planted_bugs_are_found(monkeypatch, owner, name, bug, problem):
    monkeypatch.setattr(owner, name, bug)
    with pytest.raises(AssertionError, match=problem):
        for seed in range(100):
            Run(seed).play()
