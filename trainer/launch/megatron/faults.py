"""The faults that can be injected into a job."""

from __future__ import annotations

from collections.abc import Iterable

from everstep.elastic.checkpoint.manifest import StateKind
from everstep.elastic.faults.campaign import KINDS, STORAGE, CampaignRules
from everstep.elastic.faults.checks import check_faults
from everstep.elastic.faults.schema import (
    PRODUCT,
    Component,
    ComponentTarget,
    Fault,
    FaultInjection,
    FaultPhase,
    NodeTarget,
    SampleTarget,
    SlotTarget,
)
from everstep.trainer.config.run import RunConfig

CAMPAIGN = CampaignRules(
    KINDS | STORAGE,
    left_out={
        "skip_collective": "everstep cannot skip a collective on Megatron's loop",
        "bitflip": "blames no GPU on Megatron's loop, so try it with everstep inject",
    },
    injects_while_degraded=True,
)


def check_injectable(faults: Iterable[Fault], config: RunConfig) -> None:
    """Raise FaultsError unless every fault can fire in this job."""
    sizes = config.parallel, config.cluster, config.train.steps, config.train.global_batch_size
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
    if fault.targets_writer or fault.fills_local_disk:
        yield (
            "target: On Megatron's loop, the ranks write the checkpoints. Target a rank with "
            "phase: checkpoint and args: {during: writing}, or use {component: checkpoints}."
        )
    elif fault.target == ComponentTarget(Component.CHECKPOINTS) and not checkpoint.is_on:
        yield "target: The job saves no checkpoints. Pass --save to the script."
    elif fault.phase is FaultPhase.CHECKPOINT and not checkpoint.is_on:
        yield (
            "phase: The job saves no checkpoints, so the fault cannot fire. Pass --save to "
            "the script."
        )
    if fault.phase in (FaultPhase.GATHER, FaultPhase.DISPATCH, FaultPhase.KEYS):
        yield f"phase: Megatron's loop has no phase {fault.phase}. Use forward."
    if fault.kind is FaultInjection.SKIP_COLLECTIVE:
        yield (
            "kind: everstep cannot skip a collective on Megatron's loop. To cause a hang, "
            "use stuck."
        )
    if isinstance(fault.target, SampleTarget):
        yield (
            "target: On Megatron's loop, everstep does not see the samples. Use {replica, slot}, "
            "or pass --error-injection-rate and --error-injection-type correct_result to "
            "the script."
        )
    if fault.text("state") not in (None, StateKind.MASTER, PRODUCT):
        yield (
            f"args.state: On Megatron's loop, a bit of {fault.text('state')} cannot be flipped. "
            "Use master."
        )
