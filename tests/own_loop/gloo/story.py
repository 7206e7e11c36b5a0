"""Runs the real worker and step loop through a scripted sequence of lost and returning workers.

The planner, worker, step loop and optimizer are real. There is no agent, and `Line` stands in for
the link to it. `Line` asks for a pause before a layout change. If workers are lost in the middle of
a step, it tells the other workers to stop.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import torch
from builders import job_clock
from dense import gradients_of, named
from harness import SETTINGS, Rank
from msgspec import structs
from planted import plant
from torch import Tensor

from everstep.elastic.agent.processes import WorkerSpec
from everstep.elastic.faults.in_worker import FaultHook
from everstep.elastic.planning.situation import Answers, PlannerInput
from everstep.elastic.protocol.kept_gradients import KeptGradients
from everstep.elastic.protocol.messages import Adopt, Quiesce, Quiesced, StepDone
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.session import StepProgress
from everstep.elastic.protocol.topology import Member
from everstep.elastic.worker.heartbeat import HeartbeatSender
from everstep.health.events import DeviceId
from everstep.ntp.layout.groups import Coordinate
from everstep.ntp.uneven.comm.process_groups import is_connection_error
from everstep.ntp.uneven.model.pipeline import ForwardBackward
from everstep.trainer.config.run import RunConfig
from everstep.trainer.model.job_shape import job_shape
from everstep.trainer.own_loop.planning.planner import plan_generation
from everstep.trainer.own_loop.step.garbage import manual_collection
from everstep.trainer.own_loop.step.loop import StepLoop
from everstep.trainer.own_loop.worker.runtime import StepAborted, Worker


@dataclass(frozen=True, slots=True)
class Chapter:
    """One generation: its plan, and the step before which the next one begins.

    `lost` are the workers that are lost when they have begun this step; the others then stop behind
    its backward pass.
    """

    plan: Plan
    until: int
    lost: tuple[Member, ...] = ()


@dataclass(frozen=True, slots=True)
class Turn:
    """From `step` on these places are empty; `inside`: those that get lost do so in its middle."""

    step: int
    absent: tuple[Coordinate, ...]
    inside: bool = False


def story(
    config: RunConfig,
    absent: Mapping[int, tuple[Coordinate, ...]],
    split: tuple[int, ...] | None = None,
) -> list[Chapter]:
    """Plans of a run in which, from each step named in `absent`, these places are empty.

    A place that is filled again gets a new process. `split` overrides the planner's batch split.
    """
    turns = [Turn(step, places) for step, places in sorted(({0: ()} | dict(absent)).items())]
    return story_of(config, turns, split)


def story_of(
    config: RunConfig,
    turns: Sequence[Turn],
    split: tuple[int, ...] | None = None,
    *,
    new_processes: bool = True,
) -> list[Chapter]:
    """Plans of a run that takes these turns, the first at step 0; see `story`.

    Without `new_processes`, a lost worker closes its connections and drops its state, and the same
    process returns later. That saves a second of CPU time for each return.
    """
    job = job_shape(config)
    grid = [
        Coordinate(replica, stage, slot)
        for replica in range(job.replicas)
        for stage in range(job.stages)
        for slot in range(job.tensor)
    ]
    history: dict[int, Plan] = {}
    incarnations = dict.fromkeys(grid, 0)
    workers: dict[Coordinate, Member] = {}
    lost: list[tuple[Member, ...]] = []
    for generation, turn in enumerate(turns, start=1):
        step, before = turn.step, dict(workers)
        workers = {}
        for number, place in enumerate(grid):
            if place not in turn.absent:
                incarnations[place] += place not in before if new_processes else generation == 1
                workers[place] = Member(DeviceId(0, number), incarnations[place])
        gone = {place: member for place, member in before.items() if place not in workers}
        lost.append(tuple(gone.values()) if turn.inside else ())
        ep_group = config.parallel.ep_group
        incomplete = {place.replica // ep_group for place in gone}
        answers = [
            Quiesced(
                generation,
                member,
                StepProgress(
                    place.slot_ref,
                    committed=step - 1,
                    begun=step if turn.inside else step - 1,
                    prepared=step - 1,
                    voted=-1,
                    vote=None,
                    layout_generation=generation - 1,
                    pending_generation=0,
                    kept=generation - 1
                    if turn.inside and place.replica // ep_group not in incomplete
                    else 0,
                )
                if before.get(place) == member
                else None,
                before.get(place) == member,
                0.0,
            )
            for place, member in workers.items()
        ]
        ready = {member.device: member for member in workers.values()}
        preferred = {place: DeviceId(0, number) for number, place in enumerate(grid)}
        plan = plan_generation(
            job,
            PlannerInput(
                generation, ready, Answers(answers if history else ()), history, "", preferred
            ),
        )
        assert isinstance(plan, Plan), plan
        assert plan.resume_step == step
        history[generation] = structs.replace(plan, batch_split=split) if split else plan
    ends = [*(turn.step for turn in turns[1:]), config.train.steps]
    return [Chapter(*each) for each in zip(history.values(), ends, [*lost[1:], ()], strict=True)]


def members_of(chapters: list[Chapter]) -> list[Member]:
    """All processes of a run."""
    return sorted({a.member for chapter in chapters for a in chapter.plan.participants})


class Line:
    """The worker's link to nobody: keeps what is sent, and ends each chapter."""

    def __init__(self) -> None:
        self.done: list[StepDone] = []
        self.chapter: Chapter | None = None
        self._on_message: Callable[[Any], None] = lambda _message: None

    def start(self, on_message: Callable[[Any], None]) -> None:
        self._on_message = on_message

    def send(self, message: Any) -> None:
        if isinstance(message, StepDone):
            self.done.append(message)
            self.about_to_begin(message.step + 1, message.generation)

    send_later = send

    def about_to_begin(self, step: int, generation: int) -> None:
        """Ask for a pause if `step` is the last before it: its vote carries the wish."""
        assert self.chapter is not None
        if step == self.chapter.until - 1 and not self.chapter.lost:
            self._on_message(Quiesce(generation + 1, False, (), "the story goes on"))

    def is_fault_due(self, step: int) -> bool:
        """Whether workers are lost in the middle of `step`."""
        assert self.chapter is not None
        return step == self.chapter.until and bool(self.chapter.lost)

    def hears_late(self, member: Member, plan: Plan) -> bool:
        """Whether `member` hears of a loss only behind its backward pass: every other one does,
        unless its own team is hit."""
        assert self.chapter is not None
        ep_groups = {other: plan.ep_group_of(place.replica) for place, other in plan.placement}
        return (
            ep_groups[member] not in map(ep_groups.get, self.chapter.lost)
            and member.device.index % 2 > 0
        )

    def inject_fault(self, member: Member, generation: int) -> None:
        """`member` is lost, or hears of those who are."""
        assert self.chapter is not None
        if member in self.chapter.lost:
            raise StepAborted("this worker is lost")
        self._on_message(Quiesce(generation + 1, True, self.chapter.lost, "lost in a step"))


@dataclass(frozen=True, slots=True)
class Snapshot:
    """A stage's tensors on one slot in one step: summed gradients, and parameters after it.

    An optimizer shard has only these `elements` of the slot's flattened tensors.
    """

    step: int
    place: Coordinate
    gradients: dict[str, Tensor]
    parameters: dict[str, Tensor]
    elements: dict[str, range]


@dataclass(frozen=True, slots=True)
class Told:
    """What one rank reported and held."""

    steps: list[StepDone]
    snapshots: list[Snapshot]


def story_rank(
    rank: Rank,
    config: RunConfig,
    chapters: list[Chapter],
    trap: str | None,
    watched: Collection[int] = (),
) -> Told:
    """Live through `chapters` as one of their members; keeps tensors of the steps `watched`."""
    plant(trap)
    member = members_of(chapters)[rank.rank]
    line = Line()
    # Heartbeats go out at multiples of the interval since boot, so an hour would not prevent them.
    heart = HeartbeatSender(member, line, interval_seconds=1e9)  # type: ignore[arg-type]
    groups, device, clock = rank.groups(), rank.device, job_clock()
    worker = Worker(member, line, heart, groups, device, config.train.steps, clock)  # type: ignore[arg-type]
    spec = WorkerSpec(
        member, SETTINGS.host, config.health, (), clock, clock.now(), "", Path(os.devnull)
    )
    faults = FaultHook((), 0, clock.now(), lambda fault, step, phase: None)
    steps = StepLoop(config, worker, spec, device, faults, saver=None)
    training = steps.training
    snapshots: list[Snapshot] = []
    apply = training.apply

    def apply_and_keep(step: int, vote: tuple[float, ...]) -> None:
        current = training.current
        held = current.held[:2] if step in watched else ()
        gradients = {name: t for each in held for name, t in gradients_of(each).items()}
        apply(step, vote)
        if states := [each.state for each in held]:
            master = {name: t for e in states for name, t in named(e.shards, e.master).items()}
            elements = {p.spec.name: p.elements for e in states for p in e.shards.placements}
            snapshots.append(Snapshot(step, current.place, gradients, master, elements))

    training.apply = apply_and_keep  # type: ignore[method-assign]
    run = ForwardBackward.run

    store = rank.store()

    def run_and_tell(passes: ForwardBackward, *args: Any) -> float:
        plan, step = worker.machine.plan, worker.machine.session.step
        assert plan is not None
        if not line.is_fault_due(step):
            return run(passes, *args)
        # A rank that is still in the last vote, or in the gather of its parameters, would keep no
        # gradients, which the plans of a story do not foresee.
        if gather := training.current.sync._gather:
            gather._wait(gather._buckets)
            if device.type == "cuda":
                torch.cuda.current_stream().synchronize()
            assert gather.is_confirmed()
        store.set(f"{plan.generation} {member}", "computes")
        store.wait([f"{plan.generation} {other}" for _, other in plan.placement])
        if not line.hears_late(member, plan):
            line.inject_fault(member, plan.generation)
            return run(passes, *args)
        losses = run(passes, *args)
        line.inject_fault(member, plan.generation)
        return losses

    ForwardBackward.run = run_and_tell  # type: ignore[method-assign]
    worker.start()
    for number, chapter in enumerate(chapters):
        if member not in {a.member for a in chapter.plan.participants}:
            worker.leave()
            continue
        line.chapter = chapter
        # Generations number the store's prefixes, and the store is that of all tests.
        layout_from = rank.generation + number if number else 0
        plan = structs.replace(
            chapter.plan,
            generation=rank.generation + number + 1,
            source_generation=layout_from,
            rendezvous=rank.address,
            kept_gradients=_renumbered(chapter.plan.kept_gradients, rank.generation),
        )
        worker.handle(Adopt(plan))
        if worker.machine.awaits_plan:
            continue
        line.about_to_begin(plan.resume_step, plan.generation)
        try:
            with manual_collection() as collect_garbage:
                steps.run(collect_garbage)
        except Exception as error:
            training.abandon()
            if not isinstance(error, StepAborted) and not is_connection_error(error):
                raise
            worker.interrupted(error)
        assert worker.machine.session.step == chapter.until
    return Told(line.done, snapshots)


def _renumbered(kept_gradients: KeptGradients | None, by: int) -> KeptGradients | None:
    if kept_gradients is None:
        return None
    kept = tuple(replace(each, generation=each.generation + by) for each in kept_gradients.kept)
    return replace(kept_gradients, kept=kept)
