"""All features in the order of their hooks, and the check of the installed Megatron.

A feature whose names Megatron lacks is switched off. If no job can run without it, the script
runs without hooks.
"""

from __future__ import annotations

import sys
from argparse import Namespace
from collections.abc import Container, Iterable
from pathlib import Path
from typing import Final

from everstep.elastic.protocol.bans import Subject
from everstep.trainer.adapter.bridge_loop import feature as bridge
from everstep.trainer.adapter.config_only import CONFIG_ONLY
from everstep.trainer.adapter.final_flags import BRIDGE_FINAL_FLAGS, FINAL_FLAGS
from everstep.trainer.adapter.megatron_lm import MEGATRON_LM, SEEN_CALLS
from everstep.trainer.adapter.mimo.feature import MIMO, MIMO_FEWER_REPLICAS
from everstep.trainer.config.errors import InputRefused
from everstep.trainer.config.versions import NEWEST_MEGATRON
from everstep.trainer.features.checkpoints.checkpointing import feature as saves
from everstep.trainer.features.fewer_replicas.feature import (
    DUMMY_MICROBATCHES,
    DUMMY_MTP,
    DUMMY_ROUTING,
    FEWER_REPLICAS,
    VARYING_BATCHES,
)
from everstep.trainer.features.hangs.probes import feature as hangs
from everstep.trainer.features.in_place.feature import KEPT_DATA
from everstep.trainer.features.inputs import feature as inputs
from everstep.trainer.features.inputs.batches.feature import BATCHES
from everstep.trainer.features.metrics.logging_hooks.feature import TENSORBOARD
from everstep.trainer.features.numerics.coverage import COVERAGE
from everstep.trainer.features.numerics.products.products import PRODUCTS
from everstep.trainer.features.numerics.recomputation.feature import RECOMPUTATION
from everstep.trainer.features.numerics.replay.feature import REPLAYS
from everstep.trainer.features.numerics.rerun_hooks.feature import RERUNS
from everstep.trainer.features.numerics.rerun_hooks.local_norms import LOCAL_NORMS
from everstep.trainer.features.numerics.rerun_hooks.passes import CHECKSUMS
from everstep.trainer.features.numerics.sums.feature import SUMS
from everstep.trainer.features.reduced_tp.guest_model.feature import (
    MEGATRON_LM_GUESTS,
    PADDED_GPT,
    PADDED_HYBRID,
    PADDED_ROUTERS,
    REDUCED_TP,
)
from everstep.trainer.features.snapshots.fsdp.feature import FSDP_SNAPSHOTS
from everstep.trainer.features.snapshots.training_state.feature import SNAPSHOTS
from everstep.trainer.features.steps import feature as steps
from everstep.trainer.features.steps import order
from everstep.trainer.features.warm_up.recipe import BRIDGE_RECORDING, RECORDING
from everstep.trainer.hooks import hooks, library
from everstep.trainer.hooks.bridge.library import Bridge, BridgeMimo
from everstep.trainer.hooks.data_indexes import DATA_INDEXES
from everstep.trainer.hooks.hooks import Feature
from everstep.trainer.hooks.installation import MISSING_KERNELS
from everstep.trainer.hooks.layer_patterns import pattern_of
from everstep.trainer.hooks.workarounds import WORKAROUNDS

REMEDY: Final = "All nodes need the same Megatron"
_IN_LEVELS: Final = {
    **dict.fromkeys((SNAPSHOTS, FSDP_SNAPSHOTS, MIMO), Subject.SNAPSHOTS),
    **dict.fromkeys((DUMMY_MICROBATCHES, FEWER_REPLICAS, VARYING_BATCHES), Subject.FEWER_REPLICAS),
    **dict.fromkeys((DUMMY_ROUTING, DUMMY_MTP), Subject.FEWER_REPLICAS),
    **dict.fromkeys((MIMO_FEWER_REPLICAS, bridge.BRIDGE_FEWER_REPLICAS), Subject.FEWER_REPLICAS),
    **dict.fromkeys((REDUCED_TP, MEGATRON_LM_GUESTS, bridge.BRIDGE_GUESTS), Subject.REDUCED_TP),
    **dict.fromkeys((PADDED_GPT, PADDED_HYBRID, PADDED_ROUTERS), Subject.REDUCED_TP),
}
"""The features that need no note, because a job that misses them says so with its level."""


def in_order() -> tuple[Feature, ...]:
    """Return the features for this process's library. Each one's hooks wrap those before it."""
    if isinstance(library.current(), BridgeMimo):
        layouts = [MIMO]
        loop = [bridge.BRIDGE, bridge.BRIDGE_MIMO]
        outermost = [inputs.BRIDGE_SAME_INPUTS, inputs.BRIDGE_LOADING_FLAGS]
    elif isinstance(library.current(), Bridge):
        layouts = [bridge.BRIDGE_FEWER_REPLICAS, bridge.BRIDGE_GUESTS]
        loop = [bridge.BRIDGE, bridge.BRIDGE_EXPORT, BRIDGE_RECORDING]
        outermost = [inputs.BRIDGE_SAME_INPUTS, inputs.BRIDGE_LOADING_FLAGS]
    else:
        layouts = [FEWER_REPLICAS, MIMO, MIMO_FEWER_REPLICAS, MEGATRON_LM_GUESTS]
        loop = [MEGATRON_LM, saves.FINISHED_DATA, TENSORBOARD, RECORDING]
        outermost = [SEEN_CALLS, inputs.SAME_INPUTS, inputs.LOADING_FLAGS, CONFIG_ONLY]
    return (
        *WORKAROUNDS,
        MISSING_KERNELS,
        DATA_INDEXES,
        KEPT_DATA,
        BATCHES,
        steps.SCHEDULE_LOOKUP,
        # These hide the lost GPUs, so that all later hooks see the batch of the full job.
        DUMMY_MICROBATCHES,
        DUMMY_ROUTING,
        DUMMY_MTP,
        *layouts,
        REDUCED_TP,
        PADDED_GPT,
        PADDED_HYBRID,
        PADDED_ROUTERS,
        # No other hook may come between an update and its sums.
        SUMS,
        RECOMPUTATION,
        saves.HYPERPARAMETERS,
        steps.STEPS,
        # The library's own hooks update the counters that those of STEPS report.
        *loop,
        # This corrects Megatron's counters before any of those hooks reads them.
        VARYING_BATCHES,
        saves.SAVE_ERRORS,
        saves.SAVE_QUEUE,
        saves.SAVERS,
        SNAPSHOTS,
        FSDP_SNAPSHOTS,
        RERUNS,
        LOCAL_NORMS,
        REPLAYS,
        CHECKSUMS,
        PRODUCTS,
        # This asks the checks above, once they are done with a step.
        COVERAGE,
        # A fault at the end of a step fires once its snapshot has begun, and is watched in turn.
        hangs.FAULT_INJECTION,
        hangs.HANG_DETECTION,
        hangs.STRAGGLER_DETECTION,
        steps.SCHEDULE_ARGUMENT,
        # These see each call and the script's flags before another hook answers or adapts them.
        *outermost,
        inputs.PLANNED_WORLD,
        # This reports the config container before a plan edits it.
        BRIDGE_FINAL_FLAGS if isinstance(library.current(), Bridge) else FINAL_FLAGS,
    )


def check() -> list[str]:
    """Return a note for each feature that is off. Raises InputRefused if every job needs it."""
    if why := _why_off(feature for feature in in_order() if not feature.without):
        raise InputRefused(f"everstep cannot follow the steps of {_installed()}, because {why}.")
    off = ((it, it.why_off()) for it in in_order() if it not in _IN_LEVELS)
    return [f"Switched off {it.name}, because {why}. {it.without}" for it, why in off if why]


def name_in_bans(feature: Feature) -> str:
    """Return what a job must do without if `feature` has a bug, or "" if that is all hooks."""
    return str(_IN_LEVELS.get(feature, feature.name)) if feature.without else ""


def switch_off(banned: Container[str]) -> None:
    """Run no more hooks of the `banned` features."""
    for feature in in_order():
        # The planner avoids a banned layout. A plan that has it must never lack its hooks.
        is_of_layout = _IN_LEVELS.get(feature) in (Subject.FEWER_REPLICAS, Subject.REDUCED_TP)
        if name_in_bans(feature) in banned and not is_of_layout:
            hooks.switch_off(feature)


def joint_features() -> str:
    """Name the features that are on, of those in which all ranks must take part."""
    joint = saves.SAVE_ERRORS, SNAPSHOTS, FSDP_SNAPSHOTS, RERUNS, REPLAYS
    return ", ".join(feature.name for feature in joint if feature.suits_all_jobs()) or "none"


def why_no_hooks() -> str:
    """Return why everstep cannot follow the script's steps, or "". Ask as it calls `pretrain`."""
    needed = (feature for feature in in_order() if not feature.without)
    flags = library.parsed_flags()
    if manager := getattr(flags, "custom_manager_class", None) or _installed_manager():
        return (
            f"{manager} saves and loads its checkpoints, which everstep can neither find nor "
            "choose; use Megatron's default checkpoint manager"
        )
    return _why_off(needed, flags=flags) or order.why_not_followed()


def _installed_manager() -> str:
    """Name the class of the script's that it has passed to `set_checkpoint_manager`, if any."""
    managers = sys.modules.get("megatron.training.checkpoint_manager")
    kind = type(getattr(managers, "_checkpoint_manager", None))
    return "" if kind.__module__.startswith(("megatron.", "builtins")) else kind.__name__


def why_no_snapshots(flags: Namespace, *, has_fsdp: bool) -> str:
    """Return what Megatron lacks for the job's snapshots, or ""."""
    return _why_off([SNAPSHOTS], flags=flags) or _why_off(
        [FSDP_SNAPSHOTS] if has_fsdp else [], "0.19"
    )


def why_not_fewer(
    flags: Namespace | None = None,
    *,
    is_mimo: bool = False,
    has_experts: bool = False,
    has_mtp: bool = False,
) -> str:
    """Return what Megatron lacks to run the job on fewer replicas, or ""."""
    own = bridge.BRIDGE_FEWER_REPLICAS if isinstance(library.current(), Bridge) else FEWER_REPLICAS
    needed = [DUMMY_MICROBATCHES, own]
    if is_mimo:
        # No flag says which layers its encoders have.
        needed += MIMO_FEWER_REPLICAS, DUMMY_ROUTING, DUMMY_MTP
    elif has_mtp:
        needed.append(DUMMY_MTP)
    why = _why_off(needed, "0.19" if is_mimo else "0.14", flags)
    return why or _why_off([DUMMY_ROUTING] if has_experts else [], "0.16")


def why_exact_batch() -> str:
    """Return what Megatron lacks to take a smaller batch on fewer replicas, or ""."""
    return _why_off([VARYING_BATCHES], "0.16")


def why_no_guests(flags: Namespace | None = None) -> str:
    """Return what Megatron lacks to run a replica at reduced TP, or ""."""
    own = bridge.BRIDGE_GUESTS if isinstance(library.current(), Bridge) else MEGATRON_LM_GUESTS
    return why_not_fewer(flags) or _why_off([REDUCED_TP, own], "0.15", flags)


def why_no_padding(args: Namespace) -> str:
    """Return what Megatron lacks to pad the model that `args` ask for, or ""."""
    if args.num_experts and (why := _why_off([DUMMY_ROUTING, PADDED_ROUTERS], "0.16")):
        return why
    if getattr(args, "mtp_num_layers", None) and (why := _why_off([DUMMY_MTP], "0.15")):
        return why
    return _why_off([PADDED_HYBRID], "0.18") if pattern_of(args) else _why_off([PADDED_GPT], "0.15")


def _why_off(
    features: Iterable[Feature], oldest: str = "0.13", flags: Namespace | None = None
) -> str:
    """Return why the first of `features` is off. Megatron has them all from version `oldest` on."""
    why = next(filter(None, (it.why_off(flags) for it in features)), "")
    if why.startswith("torch "):
        return f"{why}; use another build of torch"
    versions = f"Megatron {oldest} to {NEWEST_MEGATRON.rpartition('.')[0]}"
    if isinstance(library.current(), Bridge):
        is_basic = oldest == "0.13" and not isinstance(library.current(), BridgeMimo)
        versions = "Megatron Bridge 0.7 or 0.8" if is_basic else "Megatron Bridge 0.8"
    return why and f"{why}; use {versions}"


def _installed() -> str:
    from megatron.core import package_info

    return f"megatron-core {package_info.__version__} in {Path(package_info.__file__).parent}"
