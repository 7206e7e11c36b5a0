"""What coordination costs as the cluster grows: one failure, and a second without any.

    python -m benchmarks.scale

Theory of operation. No process is started and no store either: the real controller and planner take
the messages that the agents of so many nodes would write, through the encoding of the store, and
what they write themselves is encoded too. Seconds are CPU seconds of the leader. Bytes are those of
values; etcd adds their keys. Each failure takes one device of another replica, in a job that has
lost the earlier ones; medians are shown, and in brackets the ratio to the smallest cluster.

In a large job some replicas are incomplete at any time. Two more tables show what a plan costs
where W replicas lose a worker at once, and at one more failure after that, both where tensor
parallelism may span nodes and where each of its groups is on a node.

Without a failure the nodes report the steps that their workers committed, at the step time given,
and renew their leases; health's defaults say how often.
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

from benchmarks.lib.common import progress, run_main
from benchmarks.lib.shapes import atom_counts, tensor_specs
from benchmarks.uneven import SHAPE
from everstep.elastic.agent.progress import fresh_status, updated_status
from everstep.elastic.config.health import HealthConfig
from everstep.elastic.controller.controller import Controller
from everstep.elastic.controller.events import Effect, Event, Send
from everstep.elastic.launch.serve import collect_garbage_rarely
from everstep.elastic.planning.job_shape import JobShape, PlacementRules, cluster_devices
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
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.plan_delta import PlanChange
from everstep.elastic.protocol.session import Session, step_progress
from everstep.elastic.protocol.topology import Assignment, Member
from everstep.elastic.run_files.steps import StepAssembler
from everstep.health.classify import ProcessExited, classify
from everstep.health.events import DeviceId
from everstep.ntp.layout.atoms import atom_elements_by_axis

DEVICES_PER_NODE = 8
STAGES = 4
NODES = (100, 1_000, 10_000)
FAILURES = 3
TARGET_SECONDS = 0.100
BROKEN = (0, 32, 100, 200)
FURTHER_FAILURES = 3
"""Failures after those, of which the cheapest is shown: other processes can only add to a time."""
RENEWALS = 3
"""A lease is renewed so often in its time to live."""
Result = TypeVar("Result")


class Failure(NamedTuple):
    """What one failure cost: CPU seconds, and bytes.

    `planned` is from the last report to the plan, as the store gets it, and what is noted of it;
    `answered` all that the leader does, from the failure on.
    """

    planned: float
    answered: float
    led: int
    change: int
    whole: int
    reported: int


class Grid(NamedTuple):
    """A job on so many nodes, each of which has all slots of a stage; `across`: its setting of
    `tensor_across_nodes`."""

    nodes: int
    tensor: int = DEVICES_PER_NODE
    stages: int = STAGES
    across: bool = True

    def __str__(self) -> str:
        """In the rows of a table."""
        across = "on" if self.across else "off"
        return f"{self.nodes // self.stages:,} x TP{self.tensor} x {self.stages}, across {across}"


WOUNDED = tuple(
    Grid(nodes, tensor, stages, across)
    for nodes, tensor, stages in ((1024, 32, 8), (10_000, 8, 4))
    for across in (False, True)
)


class Calm(NamedTuple):
    """What goes on without a failure: writes, bytes and renewals a second; the leader's CPU."""

    writes: float
    bytes: float
    renewals: float
    busy: float


@dataclass(slots=True)
class Job:
    """A job on `nodes` nodes as its leader sees it, at step `step`. `written` counts bytes."""

    shape: JobShape
    devices: tuple[DeviceId, ...]
    controller: Controller
    incarnations: dict[DeviceId, int]
    step: int = 0
    written: int = 0

    @property
    def plan(self) -> Plan:
        """The newest plan."""
        assert self.controller.plan is not None
        return self.controller.plan

    def deliver(self, message: Event) -> list[Effect]:
        """The leader gets the message by way of the store."""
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
    options = parser.parse_args()
    collect_garbage_rarely()
    failures: list[Failure] = []
    calms: list[Calm] = []
    for nodes in options.nodes:
        progress(f"{nodes} nodes: the job starts")
        job = _start(Grid(nodes))
        progress(f"{nodes} nodes: {FAILURES} failures")
        costs = [_fail(job, _one_of_each(job, [replica])) for replica in _spread(job, FAILURES)]
        failures.append(Failure(*map(median, zip(*costs, strict=True))))
        calms.append(_go_on(job, options.step_seconds))
    wounds = [(grid, _wound(grid, options.broken)) for grid in WOUNDED]
    console = Console()
    console.print(_failure_table(options.nodes, failures))
    console.print(_calm_table(options.nodes, calms, options.step_seconds))
    for title, index in (("W replicas lose a worker at once", 0), ("one more failure after W", 1)):
        console.print(_wound_table(title, options.broken, wounds, index))
    met = "met" if failures[-1].planned <= TARGET_SECONDS else "missed"
    console.print(f"plan within {TARGET_SECONDS * 1000:.0f} ms at {options.nodes[-1]} nodes: {met}")


def _start(grid: Grid) -> Job:
    """All agents register, and the first generation runs."""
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
    controller = Controller(shape, devices, HealthConfig(), time.monotonic())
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


def _by_node(places: Iterable[Assignment]) -> dict[int, list[Assignment]]:
    found: dict[int, list[Assignment]] = {}
    for each in places:
        found.setdefault(each.member.device.node, []).append(each)
    return found


def _resume(job: Job) -> None:
    """All workers adopt the newest plan and commit a step."""
    generation, nodes = job.plan.generation, _by_node(job.plan.participants)
    for phase in RecoveryPhase:
        for node, places in nodes.items():
            done = (PhaseDone(generation, m, phase, time.monotonic()) for _, m in places)
            job.deliver(_progress(node, places, tuple(done)))
    _commit(job)


def _commit(job: Job) -> list[tuple[int, int]]:
    """All workers commit a step; returns the bytes that each node writes."""
    job.step = max(job.step + 1, job.plan.resume_step)
    written: list[tuple[int, int]] = []
    for node, places in _by_node(job.plan.placement).items():
        before = job.written
        job.deliver(_progress(node, places, tuple(_step(job, each) for each in places)))
        written.append((node, job.written - before))
    return written


def _progress(
    node: int, places: Iterable[Assignment], notes: Sequence[PhaseDone | StepDone]
) -> NodeProgress:
    statuses = {member: fresh_status(member) for _, member in places}
    for note in notes:
        statuses[note.member] = updated_status(statuses[note.member], note)
    return NodeProgress(node, tuple(notes), tuple(statuses.values()))


def _step(job: Job, place: Assignment) -> StepDone:
    return StepDone(
        generation=job.plan.generation,
        member=place.member,
        replica=place.coordinate.replica,
        step=job.step,
        figures=StepMetrics(2.5, 1.25, 4096 * job.shape.global_batch_size, "0123456789abcdef"),
        sharded_digest=None,
        replicated_digest=None,
        started_at=time.monotonic(),
        compute_seconds=7.5,
        at=time.monotonic(),
        awaited=job.plan.reports_at_once(place.member),
    )


def _spread(job: Job, count: int) -> range:
    """So many replicas, far from each other and from the ends."""
    apart = job.shape.replicas // (count + 1)
    return range(apart, apart * (count + 1), apart)


def _one_of_each(job: Job, replicas: Iterable[int]) -> frozenset[Member]:
    """A worker of each of these replicas, mostly in other slots and stages."""
    rows = ((replica, job.plan.rows[replica]) for replica in replicas)
    return frozenset(row[37 * replica % len(row)].member for replica, row in rows)


def _fail(job: Job, lost: frozenset[Member]) -> Failure:
    """These workers and their devices are lost at once, and the job goes on without them."""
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


def _wound(grid: Grid, broken: Sequence[int]) -> list[tuple[float, float]]:
    """Seconds of the plan when so many replicas lose a worker at once, and at one more failure; 0
    where there are too few replicas."""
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
    """The leader's part: read each message, decide, and encode what comes of it."""
    effects = [effect for message in messages for effect in job.deliver(message)]
    for effect in effects:
        if isinstance(effect, Send):
            encode(effect.message)
        elif isinstance(effect, JournalEntry):
            encode_entry(effect)
    return effects


def _go_on(job: Job, step_seconds: float) -> Calm:
    """Steps without a failure."""
    health = HealthConfig()
    log = StepAssembler(job.controller.plans)
    before = job.written
    busy, written = _timed(lambda: _commit(job))
    lines, _ = _timed(lambda: [log.add_report(_step(job, each)) for each in job.plan.placement])
    # A node writes once a step, or with what else was said in the same time.
    interval = max(step_seconds, health.report_seconds)
    return Calm(
        writes=len(written) / interval,
        bytes=(job.written - before) / step_seconds,
        renewals=RENEWALS * len(written) / health.lease_seconds,
        busy=(busy + lines) / step_seconds,
    )


def _timed(work: Callable[[], Result]) -> tuple[float, Result]:
    """CPU seconds of `work`, which waits for nothing, and its result."""
    began = time.process_time()
    result = work()
    return time.process_time() - began, result


def _failure_table(nodes: Sequence[int], costs: Sequence[Failure]) -> Table:
    title = f"one failure, {DEVICES_PER_NODE} devices a node, {STAGES} nodes a replica"
    rows: tuple[tuple[str, Callable[[Failure], float]], ...] = (
        ("last report to plan, ms", lambda cost: 1e3 * cost.planned),
        ("failure to plan, leader's ms", lambda cost: 1e3 * cost.answered),
        ("leader writes, kB", lambda cost: cost.led / 1e3),
        ("of that the plan, kB", lambda cost: cost.change / 1e3),
        ("a whole plan, kB", lambda cost: cost.whole / 1e3),
        ("sent to each node, kB", lambda cost: cost.led / 1e3),
        ("all nodes report, kB", lambda cost: cost.reported / 1e3),
    )
    return _table(title, nodes, costs, rows)


def _calm_table(nodes: Sequence[int], costs: Sequence[Calm], step_seconds: float) -> Table:
    rows: tuple[tuple[str, Callable[[Calm], float]], ...] = (
        ("writes a second", lambda cost: cost.writes),
        ("kB a second", lambda cost: cost.bytes / 1e3),
        ("renewed leases a second", lambda cost: cost.renewals),
        ("leader busy, %", lambda cost: 100 * cost.busy),
    )
    return _table(f"no failure, steps of {step_seconds:g} s", nodes, costs, rows)


def _wound_table(
    title: str,
    broken: Sequence[int],
    wounds: Sequence[tuple[Grid, Sequence[tuple[float, float]]]],
    index: int,
) -> Table:
    """Milliseconds from the last report to the plan, a column for each number of replicas."""
    table = Table(title=f"{title}: last report to plan, ms")
    table.add_column("replicas x TP x stages")
    for count in broken:
        table.add_column(f"W = {count}", justify="right")
    for grid, seconds in wounds:
        table.add_row(
            str(grid), *(_short(1e3 * each[index]) if each[index] else "" for each in seconds)
        )
    return table


Cost = TypeVar("Cost")


def _table(
    title: str,
    nodes: Sequence[int],
    costs: Sequence[Cost],
    rows: Sequence[tuple[str, Callable[[Cost], float]]],
) -> Table:
    """A row for each figure, a column for each size of the cluster."""
    table = Table(title=title)
    table.add_column("nodes")
    for number in nodes:
        table.add_column(f"{number:,}", justify="right")
    for name, figure in rows:
        values = [figure(cost) for cost in costs]
        table.add_row(name, *(f"{_short(value)} ({_short(value / values[0])})" for value in values))
    return table


def _short(value: float) -> str:
    """Three digits, or all before the point."""
    return f"{value:.3g}" if value < 1000 else f"{value:,.0f}"


if __name__ == "__main__":
    run_main(main)
