"""The faults that can be injected on everstep's loop."""

from __future__ import annotations

from collections.abc import Iterable

from everstep.elastic.config.checkpoint import CheckpointConfig
from everstep.elastic.config.cluster import ParallelConfig
from everstep.elastic.faults.campaign import KINDS, CampaignRules
from everstep.elastic.faults.schema import MICROBATCH_ARGUMENTS, Fault, FaultPhase, SaveMoment

CAMPAIGN = CampaignRules(KINDS, compares_weights=True)


def unsupported(
    fault: Fault, parallel: ParallelConfig, checkpoint: CheckpointConfig
) -> Iterable[str]:
    """Yield the reasons why `fault` cannot fire, each with its remedy."""
    if fault.targets_storage:
        yield (
            f"target: Only Megatron's loop has the component {fault.target}. Use "
            "{component: writer}."
        )
    if fault.phase is FaultPhase.EVALUATION:
        yield "phase: Only Megatron's loop has the phase evaluation. Use forward."
    if fault.text("during") == SaveMoment.FINALIZED:
        yield "args.during: Only Megatron's loop has sealed. Use staging, writing or sealing."
    for name in MICROBATCH_ARGUMENTS:
        if fault.argument(name) is not None:
            yield f"args.{name}: Only Megatron's loop has this argument. Omit it."
    yield from _without_saves(fault, checkpoint)
    yield from _without_ep_group(fault, parallel)


def _without_saves(fault: Fault, checkpoint: CheckpointConfig) -> Iterable[str]:
    if fault.fills_local_disk and checkpoint.local.directory is None:
        yield "target: The job saves no node-local checkpoints. Set checkpoint.local.directory."
    if fault.phase is FaultPhase.CHECKPOINT and not checkpoint.is_on:
        yield (
            "phase: The job saves no checkpoints, so the fault cannot fire. Set "
            "checkpoint.every_steps."
        )


def _without_ep_group(fault: Fault, parallel: ParallelConfig) -> Iterable[str]:
    if fault.phase is FaultPhase.DISPATCH and not parallel.shares_experts:
        yield "phase: Tokens are dispatched only if parallel.expert is above parallel.tensor."
    if fault.phase is FaultPhase.KEYS and parallel.context == 1:
        yield "phase: Keys are gathered only if parallel.context is 2 or more."
