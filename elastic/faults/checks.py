"""Checks that injected faults can happen in a run, given its shape, length, store and host.

A fault that silently does not fire would make a run look more robust than it is. All problems are
reported at once, each with the entry, the field and the allowed values.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable

from everstep.elastic.config.cluster import ClusterConfig, ParallelConfig, nodes_for
from everstep.elastic.config.faults import FaultsConfig
from everstep.elastic.config.store import StoreConfig
from everstep.elastic.faults.network import check_network
from everstep.elastic.faults.schema import (
    Component,
    ComponentTarget,
    Fault,
    FaultInjection,
    FaultsError,
    NodeTarget,
    SlotTarget,
    Target,
)


def check_faults(
    faults: Iterable[Fault],
    parallel: ParallelConfig,
    cluster: ClusterConfig,
    steps: int,
    store: StoreConfig,
    unsupported: Callable[[Fault], Iterable[str]],
) -> None:
    """Check that every fault can fire in a run of `steps` steps.

    `unsupported` gives further reasons why the job cannot have a fault. Raises FaultsError with one
    line per problem, such as a target or a step outside the run.
    """
    problems = [
        f"fault {fault.id}: {problem}"
        for fault in faults
        for problem in (
            *_outside_shape(fault.target, parallel, cluster),
            *_outside_run(fault, steps),
            *_without_process(fault, store),
            *unsupported(fault),
        )
    ]
    if problems:
        raise FaultsError("\n".join(problems))


def check_allowed(faults: Collection[Fault], allowing: FaultsConfig, store: StoreConfig) -> None:
    """Raise FaultsError if the job uses an external etcd and has not opted in to faults.

    Such a job may be a production job.
    """
    if faults and store.endpoints and not allowing.allowed:
        raise FaultsError(
            f"--faults: The job uses the etcd at {', '.join(store.endpoints)}, so it may be a "
            f"production job, and its {len(faults)} fault(s) are rejected. Remove store.endpoints "
            "to try faults on this machine, or set faults.allowed: true in the job file."
        )


def check_launcher(faults: Collection[Fault], store: StoreConfig) -> None:
    """Check that a single-machine run's launcher can inject the faults that it is in charge of.

    Raises FaultsError if a fault needs a private store and the run has none, and NetworkRefused if
    a partition needs network namespaces that cannot be created.
    """
    for fault in faults:
        cuts = fault.kind is FaultInjection.PARTITION
        if store.endpoints and (cuts or fault.target == ComponentTarget(Component.STORE)):
            raise FaultsError(
                f"fault {fault.id}: The store at {', '.join(store.endpoints)} does not belong to "
                "this run. Remove store.endpoints, so that the run starts a private etcd."
            )
    if any(fault.kind is FaultInjection.PARTITION for fault in faults):
        check_network()


def _without_process(fault: Fault, store: StoreConfig) -> Iterable[str]:
    if store.kind == "etcd" or fault.targets_storage:
        return
    if isinstance(fault.target, ComponentTarget) and fault.target.component is not Component.JOB:
        yield (
            f"target.component: The {fault.target} is not a separate process in a run with the "
            "memory store. Set store.kind: etcd."
        )
    if fault.kind is FaultInjection.PARTITION:
        yield (
            "kind: With the memory store, all agents run in one process, so a node cannot be "
            "partitioned. Set store.kind: etcd."
        )


def _outside_shape(
    target: Target, parallel: ParallelConfig, cluster: ClusterConfig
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
    for name, value, size in bounds:
        if value >= size:
            yield f"target.{name}: The run has no index {value}. Use one from 0 to {size - 1}."


def _outside_run(fault: Fault, steps: int) -> Iterable[str]:
    start = fault.at_step
    heal = fault.heal_at_step
    if start is not None and start >= steps:
        yield f"at_step: The run ends before {start}, counted from 0. Use 0 to {steps - 1}."
        return
    if not heal or (start or 0) < heal < steps:
        return
    later = (start or 0) + 1
    choices = [f"use a step from {later} to {steps - 1}"] if later < steps else []
    if fault.kind is not FaultInjection.PARTITION:
        choices.append("use 0 to heal immediately")
    why = f"is not after at_step ({start})" if heal < steps else "is never reached"
    remedy = ", or ".join([*choices, "omit the field to never heal"]).capitalize()
    yield f"heal_at_step: Step {heal} {why}. {remedy}."
