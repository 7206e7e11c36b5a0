"""Tells the settings that follow from the script from those that the user chooses."""

from __future__ import annotations

from collections.abc import Iterator
from functools import reduce
from operator import getitem
from typing import Final

from everstep.trainer.config.sections import RunSettings

FROM_FLAGS: Final = {
    "parallel.tensor": "--tensor-model-parallel-size",
    "parallel.pipeline": "--pipeline-model-parallel-size",
    "parallel.replicas": "--nproc-per-node, --nnodes and cluster.spare_devices",
    "train.steps": "--train-iters or --train-samples",
    "train.global_batch_size": "--global-batch-size",
    "train.batch_ramp": "--step-batch-size-schedule",
    "train.micro_batch_size": "--micro-batch-size",
    "train.seq_length": "--seq-length",
    "train.dtype": "--bf16 or --fp16",
    "checkpoint.location": "--save and the working directory",
    "checkpoint.every_steps": "--save-interval",
    "megatron.context": "--context-parallel-size",
    "megatron.replicas_together": "the script's parallel sizes",
    "megatron.adjacent_replicas": "--use-tp-pp-dp-mapping",
    "megatron.virtual_stages": "the script's flags for virtual pipeline stages",
    "megatron.microbatch_group": "--microbatch-group-size-per-virtual-pipeline-stage",
    "megatron.modules": "the grids that the script builds",
    "megatron.why_not.fewer_replicas": "the script's flags",
    "megatron.why_not.snapshots": "the script's flags",
    "megatron.load": "--load, the flags that go with it, and the working directory",
}
"""The settings that are derived from the script's flags, each with its source."""

_CHOSEN_IN_MEGATRON: Final = (
    *("protection", "resume_arguments", "recovery", "warm_up", "snapshots", "stateless_saves"),
    *("max_snapshot_overhead", "damaged_replicas", "network_gbps"),
)
"""The user's settings in the section `megatron`. The others record what a read has found."""


def is_derived(name: str) -> bool:
    """Return whether everstep fills in this setting. A list's entries count as the list."""
    name = name.partition("[]")[0]
    section, _, key = name.partition(".")
    return name in FROM_FLAGS or (section == "megatron" and key not in _CHOSEN_IN_MEGATRON)


def disagreements(config: RunSettings, of_flags: RunSettings) -> Iterator[str]:
    """Yield an error for each setting that differs from the value that the script's flags imply."""
    if (why := of_flags.megatron.why_no_hooks) and not config.megatron.why_no_hooks:
        yield (
            f"Here the script could only be restarted, because {why}. To accept that, generate the "
            "job file again with `everstep megatron --dry-run`."
        )
        return
    why = of_flags.megatron.why_not.batch_tolerance
    if why and config.train.batch_tolerance and not config.megatron.why_not.batch_tolerance:
        yield f"train.batch_tolerance: Set it to 0, because {why}."
    needed = of_flags.megatron.neighbors
    if needed and (not config.megatron.neighbors or config.megatron.neighbors % needed):
        yield (
            f"megatron.neighbors: The value is {config.megatron.neighbors}, but the script's "
            f"DeepEP, HybridEP or Userbuffers needs NVLink among every {needed} ranks. Generate "
            "the job file again with `everstep megatron --dry-run`."
        )
    for name, source in FROM_FLAGS.items():
        given, meant = (
            reduce(getitem, name.split("."), job.model_dump()) for job in (config, of_flags)
        )
        # Another version of everstep may word a reason differently, or no longer have it.
        if given != meant and not (name.startswith("megatron.why_not.") and given):
            yield (
                f"{name}: The value is {given}, but it follows from {source}, and would be "
                f"{meant}. Change the command line instead, and generate the job file again with "
                "`everstep megatron --dry-run`."
            )
