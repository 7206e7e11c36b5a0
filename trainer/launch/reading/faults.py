"""The faults that can be injected into a job."""

from __future__ import annotations

from collections.abc import Iterable

from everstep.elastic.faults.checks import check_faults
from everstep.elastic.faults.schema import (
    Component,
    ComponentTarget,
    Fault,
    FaultInjection,
    FaultPhase,
    NodeTarget,
    SlotTarget,
)
from everstep.trainer.config.run import RunConfig


def check_injectable(faults: Iterable[Fault], config: RunConfig) -> None:
    """Raise FaultsError unless every fault can fire in this job."""
    sizes = config.parallel, config.cluster, config.train.steps
    check_faults(faults, *sizes, config.store, lambda fault: unsupported(fault, config))


def unsupported(fault: Fault, config: RunConfig) -> Iterable[str]:
    """Yield the reasons why `fault` cannot fire, each with its remedy."""
    if config.megatron.why_no_hooks:
        is_kill = fault.kind is FaultInjection.SIGKILL
        has_step = fault.at_step is not None or fault.heal_at_step
        if has_step or not (is_kill and isinstance(fault.target, SlotTarget | NodeTarget)):
            yield (
                "everstep only restarts this command, and does not see its steps. While the job "
                "runs, `everstep inject` can end a worker with sigkill."
            )
        return
    checkpoint = config.checkpoint
    if fault.target == ComponentTarget(Component.CHECKPOINTS) and not checkpoint.is_on:
        yield "target: The job saves no checkpoints. Pass --save to the script."
    elif fault.phase is FaultPhase.CHECKPOINT and not checkpoint.is_on:
        yield (
            "phase: The job saves no checkpoints, so the fault cannot fire. Pass --save to "
            "the script."
        )
