"""The checks of a job on Megatron's loop. Megatron itself checks the model, data and training."""

from __future__ import annotations

from collections.abc import Iterator
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Final

from everstep.elastic.config.base import Settings
from everstep.trainer.config.run import RunConfig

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
    "megatron.why_not_fewer": "the script's flags",
    "megatron.why_no_snapshots": "the script's flags",
    "megatron.load": "--load, the flags that go with it, and the working directory",
}
"""The settings that are derived from the script's flags, each with its source."""

_USED: Final = (
    *FROM_FLAGS,
    "parallel.min_replicas",
    "parallel.max_replicas",
    "model.provider",
    "model.peak_flops",
    "data.kind",
    "checkpoint.every_seconds",
    "checkpoint.grace_seconds",
    "checkpoint.timeout_seconds",
    "checkpoint.retry_after_failure",
    "checkpoint.alarm_after",
    "rerun.transient*",
    "rerun.max_rollbacks",
    "rerun.rollback_window_steps",
)
_INSTEAD: Final = {
    "parallel.*": "Give Megatron's flags for parallelism to the script.",
    "model.*": "The script builds the model.",
    "data.*": "The script builds the data sets.",
    "train.tensorboard": "Give --tensorboard-dir to the script.",
    "train.wandb": "Give --wandb-project to the script.",
    "train.*": "Give Megatron's flag for it to the script.",
    "checkpoint.initial*": "Give --load or --pretrained-checkpoint to the script.",
    "checkpoint.keep*": "Give --save-retain-interval to the script.",
    "checkpoint.from_step": "Start a new run, with another --save, from --load and --ckpt-step.",
    "checkpoint.local.*": "Snapshots in host memory replace node-local checkpoints.",
    "checkpoint.*": "Megatron writes and reads its own checkpoints.",
    "rerun.*": "Give --rerun-mode to the script.",
    "spike.*": "Give --check-for-spiky-loss to the script.",
    "sdc.*": "Give --check-weight-hash-across-dp-replicas-interval to the script.",
    "cluster.share_gpus": "Each of Megatron's ranks needs a GPU of its own.",
    "health.callback_timeout_seconds": "Only everstep.train has a callback.",
    "cluster.placement": "Ranks are placed in Megatron's order.",
}
"""The advice for a job on Megatron's loop that has a setting of everstep's loop, by name pattern.
The first match applies, and the settings in `_USED` are exempt."""
_FORMER_DEFAULTS: Final = {
    "model.transformer_impl": "local",
    "rerun.tolerance": 0,
    "train.weights_digest_every": 1,
}
"""The defaults of earlier versions, which a run's config.yaml holds although nobody set them."""


def megatron_problems(config: RunConfig) -> Iterator[str]:
    """Yield the conflicts in the settings of a job on Megatron's loop."""
    sections = (field for field in config if isinstance(field[1], Settings))
    for name in (name for section in sections for name in _changed(*section)):
        if instead := _instead(name):
            yield f"{name}: This setting has no effect on Megatron's loop, so remove it. {instead}"
    script, parallel, checkpoint = config.script, config.parallel, config.checkpoint
    if not script.path:
        yield (
            "script.loop: Megatron's loop needs script.path. Generate the job file with `everstep "
            "megatron --dry-run`."
        )
    elif script.world_size != parallel.devices:
        yield (
            f"script.world_size: The script's flags were checked for {script.world_size} ranks, "
            f"but the job has {parallel.devices}. Run `everstep megatron` with the "
            "--nproc-per-node, --nnodes and --set cluster.spare_devices that you want."
        )
    is_save = "://" in checkpoint.location or Path(checkpoint.location).is_absolute()
    if checkpoint.is_on and not is_save:
        yield "checkpoint: Megatron saves no checkpoints without --save. Give --save to the script."


def is_of_own_loop(name: str) -> bool:
    """Return whether a user can set the setting with this dotted name only on everstep's loop."""
    return name in FROM_FLAGS or bool(_instead(name))


def _instead(name: str) -> str:
    """Return what to use instead of a setting that has no effect on Megatron's training loop.

    Returns "" if the setting does have an effect there.
    """
    if any(fnmatchcase(name, pattern) for pattern in _USED):
        return ""
    return next((_INSTEAD[pattern] for pattern in _INSTEAD if fnmatchcase(name, pattern)), "")


def unused_section(config: RunConfig) -> Iterator[str]:
    """Yield an error for each `megatron` setting that is set in a job on everstep's loop."""
    for name in _changed("megatron", config.megatron):
        yield f"{name}: Only Megatron's loop has this setting. Remove it, or give --loop megatron."


def disagreements(config: RunConfig, of_flags: RunConfig) -> Iterator[str]:
    """Yield an error for each setting that differs from the value that the script's flags imply."""
    for name, source in FROM_FLAGS.items():
        section, setting = name.split(".")
        given, meant = (getattr(job, section).model_dump()[setting] for job in (config, of_flags))
        if given != meant:
            yield (
                f"{name}: The value is {given}, but on Megatron's loop it follows from {source}, "
                f"and would be {meant}. Change the command line instead, and generate the job file "
                "again with `everstep megatron --dry-run`."
            )


def _changed(section: str, settings: Settings) -> Iterator[str]:
    """Yield the dotted names of a section's settings that differ from their defaults."""
    for name, field in type(settings).model_fields.items():
        value, usual = getattr(settings, name), field.get_default(call_default_factory=True)
        if isinstance(value, Settings):
            yield from _changed(f"{section}.{name}", value)
        elif value not in (usual, _FORMER_DEFAULTS.get(f"{section}.{name}", usual)):
            yield f"{section}.{name}"
