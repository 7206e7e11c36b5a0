"""Small jobs, models, layouts and messages that the tests of several packages start from.

Each builder returns a valid value, and a test overrides only the fields that matter to it. The
hypothesis strategies are at the end, with the functions that read a layout atom by atom.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from hypothesis import strategies as st

from benchmarks.lib.layouts import heal, vacate
from benchmarks.lib.shapes import ModelShape, atom_counts
from everstep.elastic.config.health import HealthConfig
from everstep.elastic.controller.loops import JobFactory, megatron_job
from everstep.elastic.faults.schema import Fault, FaultInjection, SlotTarget
from everstep.elastic.planning.job_shape import JobShape
from everstep.elastic.protocol.megatron_plan import MegatronPlan
from everstep.elastic.protocol.messages import Failed, Quiesced, StepDone, StepMetrics
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.snapshots import MegatronPart
from everstep.elastic.protocol.topology import Member
from everstep.elastic.store.job_clock import HostClocks, JobClock
from everstep.health.classify import Fenced, ProcessExited, classify
from everstep.health.events import DeviceId, FaultKind
from everstep.health.heartbeat import Activity
from everstep.health.liveness import Stalled
from everstep.health.policy import Deadline
from everstep.ntp.layout.atoms import AtomCounts, AtomSizes, Axis
from everstep.ntp.layout.geometry import (
    ParallelLayout,
    ReplicaLayout,
    SlotRef,
    full_layout,
    with_active,
)
from everstep.trainer.own_loop.controller.job import OwnLoopFactory
from everstep.trainer.own_loop.controller.stage_updates import NO_STAGING, Staging
from everstep.trainer.own_loop.planning.session import Session, step_progress

if TYPE_CHECKING:
    from everstep.ntp.uneven.model.local_shards import LocalShards

CONFIGS = Path(__file__).parents[2] / "configs"
DEMO = CONFIGS / "demo.yaml"
LIMITS = HealthConfig(
    spawn_timeout_seconds=60.0,
    quiesce_timeout_seconds=10.0,
    rebuild_timeout_seconds=5.0,
    collective_timeout_seconds=5.0,
    corroboration_seconds=1.0,
    agent_timeout_seconds=0.5,
    max_recoveries=5,
    max_fruitless_recoveries=4,
    flap_window_seconds=100.0,
    quarantine_seconds=20.0,
    quarantine_max_seconds=60.0,
)
VOTE = (8.0, 0.0)
STEP_METRICS = StepMetrics(loss=2.0, grad_norm=1.0, tokens=64, sample_digest="cafe")


def job_clock(now: Callable[[], float] = lambda: 0.0) -> JobClock:
    """A clock of a host whose clocks all show `now`, in seconds."""
    return JobClock(HostClocks("boot", now, now), booted_at=0.0)


def limits(**changes: Any) -> HealthConfig:
    return HealthConfig(**(LIMITS.model_dump() | changes))


# Jobs and models.


def job_shape(
    tensor: int = 2,
    replicas: int = 2,
    steps: int = 10,
    stages: int = 1,
    stage_sizes: AtomSizes = AtomSizes(7, 3, 2, 5),  # noqa: B008
    **changes: Any,
) -> JobShape:
    """Two replicas of two slots, 8 samples a step; `stage_sizes` are those of each stage."""
    shape = JobShape(
        counts=AtomCounts(4, 6, 5),
        sizes=(stage_sizes,) * stages,
        tensor=tensor,
        stages=stages,
        replicas=replicas,
        global_batch_size=8,
        micro_batch_size=2,
        steps=steps,
    )
    return replace(shape, **changes)


def model_shape(**changes: Any) -> ModelShape:
    """Grouped queries, gated and untied, without biases."""
    shape = ModelShape(
        layers=2,
        hidden=16,
        heads=6,
        kv_groups=3,
        kv_channels=4,
        ffn=20,
        vocab=50,
        gated=True,
        bias=False,
        tied=False,
    )
    return replace(shape, **changes)


def shape_of(config) -> ModelShape:
    """The sizes of a job's dense GPT."""
    model = config.model
    return ModelShape(
        *(model.num_layers, model.hidden_size, model.num_attention_heads, model.query_groups),
        *(model.head_channels, model.ffn_size, config.vocabulary, model.gated_linear_unit),
        *(model.add_bias_linear, not model.untie_embeddings_and_output_weights),
        *(model.normalization == "LayerNorm", model.qk_layernorm),
    )


def replica_layout(
    shape: ModelShape, tp_base: int = 1, active: tuple[int, ...] | None = None
) -> ReplicaLayout:
    """A replica of a model with these slots active, by default all."""
    replica = full_layout(atom_counts(shape), tp_base, 1).replicas[0]
    return replica if active is None else with_active(replica, active)


# Devices, processes and what they report.


def devices_of(shape: JobShape, per_node: int = 0, spares: int = 0) -> tuple[DeviceId, ...]:
    """Nodes of so many devices each, by default those of one replica, filled in order."""
    per_node = per_node or shape.tensor * shape.stages
    total = shape.workers + spares
    return tuple(DeviceId(number // per_node, number % per_node) for number in range(total))


def member_on(node: int, index: int, incarnation: int = 1) -> Member:
    return Member(DeviceId(node, index), incarnation)


def committed(step: int) -> Session:
    """A session between steps that committed `step` last."""
    if step < 0:
        return Session()
    return Session(committed=step - 1).start().prepare().hold_vote(VOTE).commit()


def prepared(step: int) -> Session:
    """A session that holds the reduced gradients of `step`."""
    return committed(step - 1).start().prepare()


def keeping(step: int, generation: int) -> Session:
    """A session that stopped behind the backward of `step`, whose gradients it keeps."""
    return committed(step - 1).start().keep(generation)


def answer(
    generation: int,
    member: Member,
    slot: SlotRef | None,
    session: Session,
    layout: int = 0,
    pending: int = 0,
    *,
    intact: bool = True,
    at: float = 0.0,
) -> Quiesced:
    """What a worker in `slot` answers to a quiesce; None: it holds no state.

    `layout` and `pending` are the generations of the layouts whose shards it has and received.
    """
    held = None if slot is None else step_progress(slot, session, layout, pending)
    return Quiesced(generation, member, held, intact, at)


def step_done(generation: int, member: Member, step: int, at: float, **changes: Any) -> StepDone:
    fields: dict[str, Any] = {
        "generation": generation,
        "member": member,
        "replica": member.device.node,
        "step": step,
        "step_metrics": STEP_METRICS,
        "sharded_digest": None,
        "replicated_digest": None,
        "started_at": at - 1,
        "compute_seconds": 0.5,
        "at": at,
    }
    return StepDone(**(fields | changes))


def fault(**changes: Any) -> Fault:
    """A worker of the second replica is to be killed in step 3, in whatever phase, for good."""
    fields: dict[str, Any] = {
        "id": 1,
        "at_step": 3,
        "at_seconds": None,
        "phase": None,
        "target": SlotTarget(replica=1, slot=2),
        "kind": FaultInjection.SIGKILL,
        "heal_at_step": None,
    }
    return Fault(**(fields | changes))


def failed(member: Member, at: float, *, hang: bool = False) -> Failed:
    """A worker was killed, or hung and was killed for it; no injected fault was the cause."""
    signal = (
        Fenced(member.device, member.incarnation, FaultKind.HANG, "did not stop")
        if hang
        else ProcessExited(member.device, member.incarnation, -9, "")
    )
    return Failed(classify(signal, device_healthy=False, now=at), None, None, None)


def stall(node: int = 0, generation: int = 2, seconds: float = 11.0) -> Stalled:
    """A worker of `node` waits that long, and no other there can go on."""
    return Stalled(
        device=DeviceId(node, 0),
        incarnation=1,
        activity=Activity.GRADIENT_SYNC,
        step=4,
        generation=generation,
        waiting_seconds=seconds,
        deadline=Deadline(10.0, "floor"),
    )


# Random models and layouts.


@st.composite
def random_counts(draw: st.DrawFn, base: int, most: int = 64) -> AtomCounts:
    """A model with attention, a vocabulary, and MLP columns or experts or both."""
    some = st.integers(base, max(base, most))
    columns, experts = draw(st.sampled_from([(True, False), (False, True), (True, True)]))
    return AtomCounts(
        kv_groups=draw(some),
        mlp_columns=draw(some) if columns else 0,
        vocab_rows=draw(some),
        experts=draw(some) if experts else 0,
    )


@st.composite
def full_layouts(draw: st.DrawFn, bases: tuple[int, int] = (1, 8)) -> ParallelLayout:
    """Every slot of one to four replicas active."""
    base = draw(st.integers(*bases))
    return full_layout(draw(random_counts(base)), base, draw(st.integers(1, 4)))


@st.composite
def some_of(draw: st.DrawFn, full: ParallelLayout) -> ParallelLayout:
    """Some of the replicas, each with some of its slots, degrees independent."""
    # Half of the time one slot is vacant everywhere, which random sets rarely give.
    slots = set(range(full.tp_base))
    if full.tp_base > 1 and draw(st.booleans()):
        slots.remove(draw(st.sampled_from(sorted(slots))))
    active = st.sets(st.sampled_from(sorted(slots)), min_size=1).map(lambda s: tuple(sorted(s)))
    chosen = draw(st.sets(st.sampled_from(full.replicas), min_size=1))
    return ParallelLayout(
        full.tp_base,
        tuple(with_active(r, draw(active)) for r in full.replicas if r in chosen),
    )


@st.composite
def histories(draw: st.DrawFn) -> list[ParallelLayout]:
    """A full layout and what a random sequence of losses and returns makes of it."""
    history = [draw(full_layouts())]
    replicas, base = len(history[0].replicas), history[0].tp_base
    refs = st.builds(SlotRef, st.integers(0, replicas - 1), st.integers(0, base - 1))
    for ref in draw(st.lists(refs, max_size=12)):
        active = history[-1].replica(ref.replica).active
        if ref.slot not in active:
            history.append(heal(history[-1], ref))
        elif len(active) > 1:
            history.append(vacate(history[-1], ref))
    return history


def axes(layout: ParallelLayout) -> tuple[Axis, ...]:
    """The axes of the model."""
    return tuple(axis for axis, _ in layout.base_shards)


def atoms_of(replica: ReplicaLayout, axis: Axis, slot: int) -> list[int]:
    """The atoms of a slot in storage order."""
    return [
        atom
        for piece in replica.shards.owned(axis, slot)
        for atom in range(piece.start, piece.stop)
    ]


def owners(replica: ReplicaLayout, axis: Axis) -> list[int]:
    """Owner of each atom; fails where an atom has none or two."""
    dense = [-1] * replica.shards.axis(axis).atoms
    for slot in range(replica.shards.tp_base):
        for atom in atoms_of(replica, axis, slot):
            assert dense[atom] == -1
            dense[atom] = slot
    assert -1 not in dense
    return dense


def owned_atoms(local: LocalShards) -> tuple:
    """Every range this slot owns, in local order within each axis."""
    return tuple(
        (axis.axis, atoms) for axis in local._shards.axes for atoms in axis.owned[local.slot]
    )


def factory_for(shape: JobShape, staging: Staging = NO_STAGING) -> JobFactory:
    """What creates the controller's job, on the loop of `shape`."""
    return megatron_job if shape.megatron else OwnLoopFactory(staging)


def on_megatron(plan: Plan, **part: Any) -> MegatronPlan:
    """A plan of Megatron's loop with the common fields of `plan`, and these in its own part."""
    common = {name: getattr(plan, name) for name in Plan.__struct_fields__}
    return MegatronPlan(**common, megatron=MegatronPart(**{"servers": {}, "buddies": {}} | part))
