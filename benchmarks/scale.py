"""Measure the cost of coordination as the cluster grows, per failure and in normal operation.

    python -m benchmarks.scale

First, a job on Megatron's loop runs on loopback, with the real leader, etcd and votes, and with
synthetic nodes (`benchmarks.lib.loopback`). `--only loopback` stops after that.

The rest starts no process. The real controller and planner receive the messages that the agents
would write, and all messages pass through the store's encoding. Seconds are the leader's CPU
seconds. Bytes count only values, and not etcd's keys. Each failure takes one GPU of a different
replica, and earlier failures are not repaired. The tables show medians, with the ratio to the
smallest cluster in parentheses.

A large job always has some reduced replicas. Two more tables show the planning time when W replicas
lose a worker at once, and for one more failure after that. Both cover TP groups that may span
nodes, and TP groups that stay within a node.

Without failures, the nodes report their committed steps at the given step time, and renew their
leases at the default interval.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from statistics import median
from typing import NamedTuple, TypeVar

import msgspec
from rich.console import Console
from rich.table import Table

from benchmarks.lib.common import run_main
from benchmarks.lib.loopback import job as loopback
from benchmarks.lib.shapes import ModelShape, atom_counts, tensor_specs
from everstep.elastic.agent.progress import fresh_status, updated_status
from everstep.elastic.config.health import HealthConfig
from everstep.elastic.controller.controller import Controller
from everstep.elastic.controller.events import Effect, Event, Send
from everstep.elastic.launch.serve import collect_garbage_rarely
from everstep.elastic.planning.job_shape import JobShape, PlacementRules, cluster_devices
from everstep.elastic.protocol.frozen_plan import OwnLoopPlan
from everstep.elastic.protocol.journal.encoding import encode_entry
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.journaled import Journaled
from everstep.elastic.protocol.keys import decode, encode, key_of
from everstep.elastic.protocol.messages import (
    Adopt,
    AgentRecord,
    Failed,
    NodeProgress,
    NodeReport,
    PhaseDone,
    Quiesced,
    RecoveryPhase,
    StepDone,
    StepMetrics,
    StoreMessage,
)
from everstep.elastic.protocol.plan_delta import PlanChange
from everstep.elastic.protocol.topology import Member, RankPlacement
from everstep.elastic.run_files.steps import StepAssembler
from everstep.health.classify import ProcessExited, classify
from everstep.health.events import DeviceId
from everstep.ntp.layout.atoms import atom_elements_by_axis
from everstep.trainer.own_loop.controller.job import OwnLoopFactory
from everstep.trainer.own_loop.planning.session import Session, step_progress
from everstep.trainer.selftest.commands import progress

# A Llama-like model whose heads divide by 8 and 32.
SHAPE = ModelShape(
    layers=32,
    hidden=8192,
    heads=64,
    kv_groups=64,
    kv_channels=128,
    ffn=28672,
    vocab=128256,
    gated=True,
    bias=False,
    tied=False,
)
DEVICES_PER_NODE = 8
STAGES = 4
NODES = (100, 1_000, 10_000)
FAILURES = 3
TARGET_SECONDS = 0.100
BROKEN = (0, 32, 100, 200)
FURTHER_FAILURES = 3
"""Number of failures after the first W. The fastest is shown, as other processes only add time."""
RENEWALS = 3
"""Number of times that a lease is renewed within its time to live."""
Result = TypeVar("Result")


class Failure(NamedTuple):
    """The cost of one failure, in CPU seconds and bytes."""

    planned: float
    """Seconds from the last report to the encoded plan and its journal entry."""
    answered: float
    """Seconds of all the leader's work, from the failure on."""
    led: int
    """Bytes that the leader writes."""
    change: int
    """Bytes of the plan's delta."""
    whole: int
    """Bytes of the complete plan."""
    reported: int
    """Bytes that the nodes write."""


class Grid(NamedTuple):
    """A job's size, with one TP group per node. `across` is its `tensor_across_nodes` setting."""

    nodes: int
    tensor: int = DEVICES_PER_NODE
    stages: int = STAGES
    across: bool = True

    def __str__(self) -> str:
        """Return the label of a table row."""
        across = "on" if self.across else "off"
        return f"{self.nodes // self.stages:,} x TP{self.tensor} x {self.stages}, across {across}"


MASS_FAILURE_GRIDS = tuple(
    Grid(nodes, tensor, stages, across)
    for nodes, tensor, stages in ((1024, 32, 8), (10_000, 8, 4))
    for across in (False, True)
)


class Calm(NamedTuple):
    """The load without failures: writes, bytes and renewals per second, and the leader's CPU
    use."""

    writes: float
    bytes: float
    renewals: float
    busy: float


@dataclass(slots=True)
class Job:
    """A job as its leader sees it at `step`. `written` counts the bytes written to the store."""

    shape: JobShape
    devices: tuple[DeviceId, ...]
    controller: Controller
    incarnations: dict[DeviceId, int]
    step: int = 0
    written: int = 0

    @property
    def plan(self) -> OwnLoopPlan:
        """The newest plan."""
        assert isinstance(self.controller.plan, OwnLoopPlan)
        return self.controller.plan

    def deliver(self, message: Event) -> list[Effect]:
        """Pass a message to the leader through the store's encoding."""
        assert isinstance(message, StoreMessage)
        value = encode(message)
        self.written += len(value)
        received = decode("job", key_of("job", message), value)
        return self.controller.handle(received, time.monotonic())  # type: ignore[arg-type]


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--nodes", type=int, nargs="+", default=NODES)
    parser.add_argument("--step-seconds", type=float, default=10.0)
    parser.add_argument("--broken", type=int, nargs="+", default=BROKEN, metavar="W")
    parser.add_argument("--loopback-nodes", type=int, default=loopback.MAX_NODES, metavar="N")
    parser.add_argument("--only", choices=("loopback", "planning"))
    options = parser.parse_args()
    collect_garbage_rarely()
    if options.only != "planning":
        loopback.measure(options.loopback_nodes)
    if options.only != "loopback":
        _measure_planning(options)


def _measure_planning(options: argparse.Namespace) -> None:
    failures: list[Failure] = []
    calms: list[Calm] = []
    for nodes in options.nodes:
        progress(f"{nodes} nodes: the job starts")
        job = _start(Grid(nodes))
        progress(f"{nodes} nodes: {FAILURES} failures")
        costs = [_fail(job, _one_of_each(job, [replica])) for replica in _spread(job, FAILURES)]
        failures.append(Failure(*map(median, zip(*costs, strict=True))))
        calms.append(_normal_load(job, options.step_seconds))
    timings = [(grid, _mass_failures(grid, options.broken)) for grid in MASS_FAILURE_GRIDS]
    console = Console()
    console.print(_failure_table(options.nodes, failures))
    console.print(_calm_table(options.nodes, calms, options.step_seconds))
    for title, index in (("W replicas lose a worker at once", 0), ("one more failure after W", 1)):
        console.print(_mass_failure_table(title, options.broken, timings, index))
    met = "met" if failures[-1].planned <= TARGET_SECONDS else "missed"
    console.print(f"plan within {TARGET_SECONDS * 1000:.0f} ms at {options.nodes[-1]} nodes: {met}")


def _start(grid: Grid) -> Job:
    """Register all agents, and start the first generation."""
    replicas = grid.nodes // grid.stages
    shape = JobShape(
        counts=atom_counts(SHAPE),
        sizes=(atom_elements_by_axis(tensor_specs(SHAPE)),) * grid.stages,
        tensor=grid.tensor,
        stages=grid.stages,
        replicas=replicas,
        global_batch_size=4 * replicas,
        micro_batch_size=1,
        steps=1_000_000,
        rules=PlacementRules(tensor_across_nodes=grid.across),
    )
    devices = cluster_devices(grid.nodes, grid.tensor)
    controller = Controller(
        shape, devices, HealthConfig(), time.monotonic(), create_job=OwnLoopFactory()
    )
    job = Job(shape, devices, controller, dict.fromkeys(devices, 1))
    controller.begin(Journaled(), time.monotonic())
    for node in range(grid.nodes):
        job.deliver(_record(job, node))
    _resume(job)
    return job


def _record(job: Job, node: int) -> AgentRecord:
    first = node * job.shape.tensor
    devices = job.devices[first : first + job.shape.tensor]
    ready = tuple(Member(d, job.incarnations[d]) for d in devices if job.incarnations[d])
    return AgentRecord(node, 1, devices, ready, f"host{node}.cluster:29500")


def _by_node(places: Iterable[RankPlacement]) -> dict[int, list[RankPlacement]]:
    found: dict[int, list[RankPlacement]] = {}
    for assignment in places:
        found.setdefault(assignment.member.device.node, []).append(assignment)
    return found


def _resume(job: Job) -> None:
    """Let all workers adopt the newest plan and commit a step."""
    generation, nodes = job.plan.generation, _by_node(job.plan.participants)
    for phase in RecoveryPhase:
        for node, places in nodes.items():
            done = (PhaseDone(generation, m, phase, time.monotonic()) for _, m in places)
            job.deliver(_progress(node, places, tuple(done)))
    _commit(job)


def _commit(job: Job) -> list[tuple[int, int]]:
    """Let all workers commit a step, and return the bytes that each node writes."""
    job.step = max(job.step + 1, job.plan.resume_step)
    written: list[tuple[int, int]] = []
    for node, places in _by_node(job.plan.placement).items():
        before = job.written
        job.deliver(_progress(node, places, tuple(_step(job, assignment) for assignment in places)))
        written.append((node, job.written - before))
    return written


def _progress(
    node: int, places: Iterable[RankPlacement], notes: Sequence[PhaseDone | StepDone]
) -> NodeProgress:
    statuses = {member: fresh_status(member) for _, member in places}
    for note in notes:
        statuses[note.member] = updated_status(statuses[note.member], note)
    return NodeProgress(node, tuple(notes), tuple(statuses.values()))


def _step(job: Job, place: RankPlacement) -> StepDone:
    return StepDone(
        generation=job.plan.generation,
        member=place.member,
        replica=place.coordinate.replica,
        step=job.step,
        step_metrics=StepMetrics(2.5, 1.25, 4096 * job.shape.global_batch_size, "0123456789abcdef"),
        sharded_digest=None,
        replicated_digest=None,
        started_at=time.monotonic(),
        compute_seconds=7.5,
        at=time.monotonic(),
        awaited=job.plan.reports_at_once(place.member),
    )


def _spread(job: Job, count: int) -> range:
    """Return `count` evenly spaced replicas, away from both ends."""
    apart = job.shape.replicas // (count + 1)
    return range(apart, apart * (count + 1), apart)


def _one_of_each(job: Job, replicas: Iterable[int]) -> frozenset[Member]:
    """Return one worker of each replica, in varying slots and stages."""
    rows = ((replica, job.plan.rows[replica]) for replica in replicas)
    return frozenset(row[37 * replica % len(row)].member for replica, row in rows)


def _fail(job: Job, lost: frozenset[Member]) -> Failure:
    """Fail the `lost` workers and their GPUs at once, and let the job continue without them."""
    places = _by_node(job.plan.placement)
    failures: list[Event] = []
    for member in sorted(lost):
        job.incarnations[member.device] = 0
        exited = ProcessExited(member.device, member.incarnation, -9, "")
        failure = classify(exited, device_healthy=False, now=time.monotonic())
        failures.append(Failed(failure, None, None, None))
    records = [_record(job, node) for node in sorted({member.device.node for member in lost})]
    vote = (1.0,) * 6
    session = Session(job.step - 1).start().prepare().hold_vote(vote).commit()
    job.written = 0
    before = job.plan.generation
    announced, effects = _timed(lambda: _deliver_all(job, [*failures, *records]))
    generation = job.controller.generation
    reports = [
        NodeReport(
            generation,
            node,
            tuple(
                Quiesced(
                    generation,
                    member,
                    step_progress(place.slot_ref, session, before, 0),
                    True,
                    time.monotonic(),
                )
                for place, member in on_node
                if member not in lost
            ),
        )
        for node, on_node in places.items()
    ]
    answered, more = _timed(lambda: _deliver_all(job, reports[:-1]))
    assert job.plan.generation == before, "the last report is awaited"
    planned, last = _timed(lambda: _deliver_all(job, reports[-1:]))
    reported = job.written
    orders = [effect.message for effect in (*effects, *more, *last) if isinstance(effect, Send)]
    (change,) = (order for order in orders if isinstance(order, PlanChange))
    _resume(job)
    return Failure(
        planned,
        announced + answered + planned,
        sum(len(encode(order)) for order in orders),
        len(encode(change)),
        len(msgspec.msgpack.encode(Adopt(job.plan))),
        reported,
    )


def _mass_failures(grid: Grid, broken: Sequence[int]) -> list[tuple[float, float]]:
    """Return the planning seconds for each number of simultaneous failures, and for one more.

    Both times are 0 if the job has too few replicas.
    """
    seconds: list[tuple[float, float]] = []
    for count in broken:
        if count + FURTHER_FAILURES > grid.nodes // grid.stages:
            seconds.append((0.0, 0.0))
            continue
        progress(f"{grid}: {count} replicas lose a worker")
        job = _start(grid)
        at_once = _fail(job, _one_of_each(job, range(count))).planned if count else 0.0
        more = range(count, count + FURTHER_FAILURES)
        seconds.append((at_once, min(_fail(job, _one_of_each(job, [r])).planned for r in more)))
    return seconds


def _deliver_all(job: Job, messages: Iterable[Event]) -> list[Effect]:
    """Do the leader's work: decode each message, handle it, and encode the effects."""
    effects = [effect for message in messages for effect in job.deliver(message)]
    for effect in effects:
        if isinstance(effect, Send):
            encode(effect.message)
        elif isinstance(effect, JournalEntry):
            encode_entry(effect)
    return effects


def _normal_load(job: Job, step_seconds: float) -> Calm:
    """Measure the load of steps without failures."""
    health = HealthConfig()
    log = StepAssembler(job.controller.plans)
    before = job.written
    busy, written = _timed(lambda: _commit(job))
    lines, _ = _timed(
        lambda: [log.add_report(_step(job, assignment)) for assignment in job.plan.placement]
    )
    # A node writes once per step, but at most once per report interval.
    interval = max(step_seconds, health.report_seconds)
    return Calm(
        writes=len(written) / interval,
        bytes=(job.written - before) / step_seconds,
        renewals=RENEWALS * len(written) / health.lease_seconds,
        busy=(busy + lines) / step_seconds,
    )


def _timed(work: Callable[[], Result]) -> tuple[float, Result]:
    """Return the CPU seconds and the result of `work`, which never blocks."""
    began = time.process_time()
    result = work()
    return time.process_time() - began, result


def _failure_table(nodes: Sequence[int], costs: Sequence[Failure]) -> Table:
    title = f"one failure, {DEVICES_PER_NODE} GPUs per node, {STAGES} nodes per replica"
    rows: tuple[tuple[str, Callable[[Failure], float]], ...] = (
        ("last report to plan, ms", lambda cost: 1e3 * cost.planned),
        ("failure to plan, leader's ms", lambda cost: 1e3 * cost.answered),
        ("leader writes, kB", lambda cost: cost.led / 1e3),
        ("of which the plan's delta, kB", lambda cost: cost.change / 1e3),
        ("a whole plan, kB", lambda cost: cost.whole / 1e3),
        ("sent to each node, kB", lambda cost: cost.led / 1e3),
        ("all nodes report, kB", lambda cost: cost.reported / 1e3),
    )
    return _table(title, nodes, costs, rows)


def _calm_table(nodes: Sequence[int], costs: Sequence[Calm], step_seconds: float) -> Table:
    rows: tuple[tuple[str, Callable[[Calm], float]], ...] = (
        ("writes per second", lambda cost: cost.writes),
        ("kB per second", lambda cost: cost.bytes / 1e3),
        ("renewed leases per second", lambda cost: cost.renewals),
        ("leader busy, %", lambda cost: 100 * cost.busy),
    )
    return _table(f"no failure, steps of {step_seconds:g} s", nodes, costs, rows)


def _mass_failure_table(
    title: str,
    broken: Sequence[int],
    timings: Sequence[tuple[Grid, Sequence[tuple[float, float]]]],
    index: int,
) -> Table:
    """Tabulate the milliseconds from the last report to the plan, by number of failed replicas."""
    table = Table(title=f"{title}: last report to plan, ms")
    table.add_column("replicas x TP x stages")
    for count in broken:
        table.add_column(f"W = {count}", justify="right")
    for grid, seconds in timings:
        table.add_row(
            str(grid), *(_short(1e3 * value[index]) if value[index] else "" for value in seconds)
        )
    return table


Cost = TypeVar("Cost")


def _table(
    title: str,
    nodes: Sequence[int],
    costs: Sequence[Cost],
    rows: Sequence[tuple[str, Callable[[Cost], float]]],
) -> Table:
    """Return a table with a row for each metric, and a column for each cluster size."""
    table = Table(title=title)
    table.add_column("nodes")
    for number in nodes:
        table.add_column(f"{number:,}", justify="right")
    for name, figure in rows:
        values = [figure(cost) for cost in costs]
        table.add_row(name, *(f"{_short(value)} ({_short(value / values[0])})" for value in values))
    return table


def _short(value: float) -> str:
    """Format a number with three significant digits, or as an integer from 1,000 on."""
    return f"{value:.3g}" if value < 1000 else f"{value:,.0f}"


if __name__ == "__main__":
    run_main(main)
