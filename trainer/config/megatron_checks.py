"""The checks of a job on Megatron's loop. Megatron itself checks the model, data and training."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Final

from everstep.elastic.config.base import Settings
from everstep.trainer.config.checkpoint_flags import TRAINS_NOTHING
from everstep.trainer.config.resume_arguments import ResumeArguments
from everstep.trainer.config.scopes import FROM_FLAGS, Kind, scope_of
from everstep.trainer.config.sections import RunSettings

_FORMER_DEFAULTS: Final = {
    "megatron.max_snapshot_overhead": None,
    "model.transformer_impl": "local",
    "rerun.tolerance": 0,
    "train.weights_digest_every": 1,
}
"""The defaults of earlier versions, which a run's config.yaml holds although nobody set them."""


def megatron_problems(config: RunSettings) -> Iterator[str]:
    """Yield the conflicts in the settings of a job on Megatron's loop."""
    script = config.script
    parallel = config.parallel
    checkpoint = config.checkpoint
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
    megatron = config.megatron
    if (script.is_program or megatron.protection == "restarts") and not megatron.why_no_hooks:
        yield (
            "megatron.protection: This job file was not written for the level `restarts`. Generate "
            "it with `everstep megatron --dry-run --set megatron.protection=restarts`."
        )
    yield from _skip_problems(config)
    yield from _resume_problems(config)
    if megatron.why_no_hooks and checkpoint.is_on:
        yield "checkpoint: At the level `restarts`, only the script saves. Remove the interval."
        return
    is_save = "://" in checkpoint.location or Path(checkpoint.location).is_absolute()
    if checkpoint.is_on and not is_save:
        yield "checkpoint: Megatron saves no checkpoints without --save. Give --save to the script."


def _resume_problems(config: RunSettings) -> Iterator[str]:
    if (arguments := config.megatron.resume_arguments) is None:
        return
    if not config.megatron.why_no_hooks:
        yield (
            "megatron.resume_arguments: everstep follows this script's steps, and chooses itself "
            "what it loads. Remove the setting."
        )
    try:
        ResumeArguments.parse(arguments)
    except ValueError as error:
        yield f"megatron.resume_arguments: {error}."


def _skip_problems(config: RunSettings) -> Iterator[str]:
    policy = config.rerun.on_correct_result
    megatron = config.megatron
    if why := megatron.why_no_hooks or megatron.why_no_skips:
        problem = f"everstep cannot skip this script's iterations, because {why}."
        if config.data.leave_out:
            yield f"data.leave_out: {problem} Remove the setting."
        if policy in ("skip_batch", "rollback"):
            yield f"rerun.on_correct_result: {problem} Remove the setting."
        elif policy == "halt" and megatron.why_no_hooks:
            yield "rerun.on_correct_result: The level `restarts` sees no losses. Remove it."
    elif policy == "rollback" and not config.checkpoint.is_on:
        yield (
            "rerun.on_correct_result: The value rollback needs checkpoints. Give --save to the "
            "script, or choose continue, skip_batch or halt."
        )


def is_of_own_loop(name: str) -> bool:
    """Return whether a job needs everstep's loop if the user sets this setting."""
    scope = scope_of(name)
    return scope.kind is Kind.FROM_FLAGS or scope.rejected_by == "megatron"


def settings_of_other_loop(config: RunSettings) -> Iterator[str]:
    """Yield an error for each setting that the job has changed, and that its loop rejects."""
    problem = (
        "This setting has no effect on Megatron's loop, so remove it."
        if config.on_megatron_loop
        else "Only Megatron's loop has this setting. Remove it, or give --loop megatron."
    )
    for name in changed_settings(config):
        if (scope := scope_of(name)).rejected_by == config.script.loop:
            yield f"{name}: {problem} {scope.advice}".rstrip()


def ignored_tolerance(config: RunSettings) -> str:
    """Return a warning if the job has a batch tolerance that its script rules out, or ""."""
    why = config.megatron.why_not_fewer or config.megatron.why_exact_batch
    if not (why and config.train.batch_tolerance):
        return ""
    return f"WARNING: train.batch_tolerance has no effect, because {why}."


def lost_hooks(why: str) -> str:
    """Return the error for a job file that was written for a higher level than `restarts`."""
    return (
        f"Here the script could only be restarted, because {why}. To accept that, generate the job "
        "file again with `everstep megatron --dry-run`."
    )


def disagreements(config: RunSettings, of_flags: RunSettings) -> Iterator[str]:
    """Yield an error for each setting that differs from the value that the script's flags imply."""
    if (why := of_flags.megatron.why_no_hooks) and not config.megatron.why_no_hooks:
        yield lost_hooks(why)
        return
    # Older job files lack this reason, which matters only with a tolerance.
    why = of_flags.megatron.why_exact_batch
    if why and config.train.batch_tolerance and not config.megatron.why_exact_batch:
        yield f"train.batch_tolerance: Set it to 0, because {why}."
    trains_nothing = of_flags.megatron.why_no_snapshots == TRAINS_NOTHING
    for name, source in FROM_FLAGS.items():
        section, setting = name.split(".")
        if trains_nothing and (section == "checkpoint" or setting == "why_no_snapshots"):
            # Older job files describe an evaluation like a job that trains.
            continue
        given, meant = (getattr(job, section).model_dump()[setting] for job in (config, of_flags))
        if name == "megatron.load" and not given["resets"]:
            # Older job files lack them.
            given["resets"] = meant["resets"]
        # Another version of everstep may word a reason differently, or no longer have it.
        if given != meant and not (setting.startswith("why_") and given):
            yield (
                f"{name}: The value is {given}, but on Megatron's loop it follows from {source}, "
                f"and would be {meant}. Change the command line instead, and generate the job file "
                "again with `everstep megatron --dry-run`."
            )


def changed_settings(config: RunSettings) -> list[str]:
    """Return the dotted names of the job's settings that differ from their defaults."""
    sections = (field for field in config if isinstance(field[1], Settings))
    return [name for section in sections for name in _changed(*section)]


def _changed(section: str, settings: Settings) -> Iterator[str]:
    """Yield the dotted names of a section's settings that differ from their defaults."""
    for name, field in type(settings).model_fields.items():
        value = getattr(settings, name)
        usual = field.get_default(call_default_factory=True)
        if isinstance(value, Settings):
            yield from _changed(f"{section}.{name}", value)
        elif value not in (usual, _FORMER_DEFAULTS.get(f"{section}.{name}", usual)):
            yield f"{section}.{name}"
