"""Whether the faults of a file can happen in a run: its shape, its length, its store, its machine.

A fault that silently does not happen would make a run look more robust than it is. Every problem is
reported at once, each with the entry, the field and what is allowed.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from everstep.elastic.checkpoint.manifest import StateKind
from everstep.elastic.config.checkpoint import CheckpointConfig
from everstep.elastic.config.cluster import ClusterConfig, ParallelConfig, nodes_for
from everstep.elastic.config.faults import FaultsConfig
from everstep.elastic.config.store import StoreConfig
from everstep.elastic.faults.network import check_network
from everstep.elastic.faults.schema import (
    PRODUCT,
    Component,
    ComponentTarget,
    Fault,
    FaultInjection,
    FaultPhase,
    FaultsError,
    NodeTarget,
    SampleTarget,
    SaveMoment,
    SlotTarget,
    Target,
)


def check_faults(
    faults: Iterable[Fault],
    parallel: ParallelConfig,
    cluster: ClusterConfig,
    steps: int,
    samples: int,
    store: StoreConfig,
    checkpoint: CheckpointConfig,
    *,
    on_megatron_loop: bool = False,
) -> None:
    """Check that every fault can happen in a run of this shape, of this many steps, each with so
    many samples.

    Raises:
        FaultsError: a target or a step lies outside the run; one line per problem.
    """
    problems = [
        f"fault {fault.id}: {problem}"
        for fault in faults
        for problem in (
            *_outside_shape(fault.target, parallel, cluster, samples),
            *_outside_run(fault, steps),
            *_without_process(fault, store),
            *(
                _not_on_megatron_loop(fault, checkpoint)
                if on_megatron_loop
                else _not_on_own_loop(fault, parallel, checkpoint)
            ),
        )
    ]
    if problems:
        raise FaultsError("\n".join(problems))


def check_allowed(faults: Collection[Fault], allowing: FaultsConfig, store: StoreConfig) -> None:
    """Check that the job takes faults.

    Raises:
        FaultsError: it may be anybody's, as it is on an etcd that others reach.
    """
    if faults and store.endpoints and not allowing.allowed:
        raise FaultsError(
            f"--faults: {len(faults)} given, and the job is on the etcd at "
            f"{', '.join(store.endpoints)}, as real ones are; leave store.endpoints out to try "
            "faults on this machine, or set faults.allowed: true in the configuration"
        )


def check_launcher(faults: Collection[Fault], store: StoreConfig) -> None:
    """Check that whoever starts the run, all on this machine, can carry its own part out.

    Raises:
        FaultsError: the store to strike or to separate nodes from is not the run's own.
        NetworkRefused: networks cannot be made here.
    """
    for fault in faults:
        cuts = fault.kind is FaultInjection.PARTITION
        if store.endpoints and (cuts or fault.target == ComponentTarget(Component.STORE)):
            raise FaultsError(
                f"fault {fault.id}: the store at {', '.join(store.endpoints)} is not this run's "
                "own; leave store.endpoints out, and a private one is started"
            )
    if any(fault.kind is FaultInjection.PARTITION for fault in faults):
        check_network()


def _without_process(fault: Fault, store: StoreConfig) -> Iterable[str]:
    if store.kind == "etcd":
        return
    anywhere = (ComponentTarget(Component.WRITER), ComponentTarget(Component.JOB))
    if isinstance(fault.target, ComponentTarget) and fault.target not in anywhere:
        yield (
            f"target.component: {fault.target} is no process of its own in a run with the "
            "memory store; set store.kind: etcd"
        )
    if fault.kind is FaultInjection.PARTITION:
        yield (
            "kind: with the memory store all nodes are one process, which nothing separates; set "
            "store.kind: etcd"
        )


def _not_on_megatron_loop(fault: Fault, checkpoint: CheckpointConfig) -> Iterable[str]:
    if fault.strikes_writer or fault.fills_scratch:
        yield (
            "target: on Megatron's loop the ranks write the checkpoints; strike one of them, with "
            "phase: checkpoint and args: {during: writing}"
        )
    elif fault.phase is FaultPhase.CHECKPOINT and not checkpoint.is_on:
        yield "phase: a fault in a save never strikes a job without --save; give it to the script"
    if fault.phase in (FaultPhase.GATHER, FaultPhase.DISPATCH, FaultPhase.KEYS):
        yield f"phase: Megatron's loop has no phase {fault.phase}; write forward"
    if fault.kind is FaultInjection.SKIP_COLLECTIVE:
        yield "kind: everstep cannot skip a collective of Megatron's loop; for a hang, write stuck"
    if isinstance(fault.target, SampleTarget):
        yield (
            "target: on Megatron's loop everstep does not see the samples; write {replica, slot}, "
            "or give --error-injection-rate and --error-injection-type correct_result to the script"
        )
    if fault.text("state") not in (None, StateKind.MASTER, PRODUCT):
        yield f"args.state: on Megatron's loop no bit of {fault.text('state')} flips; write master"


def _not_on_own_loop(
    fault: Fault, parallel: ParallelConfig, checkpoint: CheckpointConfig
) -> Iterable[str]:
    if fault.phase is FaultPhase.EVALUATION:
        yield "phase: only Megatron's loop has the phase evaluation; write forward"
    if fault.text("during") == SaveMoment.FINALIZED:
        yield "args.during: only Megatron's loop has sealed; write staging, writing or sealing"
    yield from _without_saves(fault, checkpoint)
    yield from _without_ep_group(fault, parallel)


def _without_saves(fault: Fault, checkpoint: CheckpointConfig) -> Iterable[str]:
    if fault.fills_scratch and checkpoint.local.directory is None:
        yield "target: nothing is saved on the disks of nodes; set checkpoint.local.directory"
    if fault.phase is FaultPhase.CHECKPOINT and not checkpoint.is_on:
        yield (
            "phase: a fault in a save never strikes a run that saves no checkpoints; set "
            "checkpoint.every_steps"
        )


def _without_ep_group(fault: Fault, parallel: ParallelConfig) -> Iterable[str]:
    if fault.phase is FaultPhase.DISPATCH and not parallel.shares_experts:
        yield "phase: no token is dispatched unless parallel.expert is above parallel.tensor"
    if fault.phase is FaultPhase.KEYS and parallel.context == 1:
        yield "phase: no keys are gathered unless parallel.context is 2 or more"


def _outside_shape(
    target: Target, parallel: ParallelConfig, cluster: ClusterConfig, samples: int
) -> Iterable[str]:
    bounds: tuple[tuple[str, int, int], ...]
    match target:
        case SlotTarget():
            bounds = (
                ("replica", target.replica, parallel.most_replicas),
                ("stage", target.stage, parallel.pipeline),
                ("slot", target.slot, parallel.tensor),
            )
        case NodeTarget() | ComponentTarget():
            bounds = (("node", target.node or 0, nodes_for(cluster, parallel)),)
        case SampleTarget():
            bounds = (("samples", max(target.samples), samples),)
    for name, value, size in bounds:
        if value >= size:
            yield f"target.{name}: {value} does not exist; the run has 0..{size - 1}"


def _outside_run(fault: Fault, steps: int) -> Iterable[str]:
    start, heal = fault.at_step, fault.heal_at_step
    if start is not None and start >= steps:
        yield f"at_step: {start} never comes; the run has steps 0..{steps - 1}"
        return
    if not heal or (start or 0) < heal < steps:
        return
    later = (start or 0) + 1
    choices = [f"write a step in {later}..{steps - 1}"] if later < steps else []
    if fault.kind is not FaultInjection.PARTITION:
        choices.append("write 0 (at once)")
    why = f"is not after at_step ({start})" if heal < steps else "never comes"
    yield f"heal_at_step: {heal} {why}; {', or '.join([*choices, 'leave it out (never)'])}"
