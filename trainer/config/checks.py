"""The checks that span several settings. Megatron itself checks the model, data and training.

All problems are reported together, one per line, each with the setting's dotted name, the values
and the remedy.
"""

from collections.abc import Iterator
from pathlib import Path

from everstep.elastic.config.cluster import MAX_DEVICES, check_cluster
from everstep.trainer.config.replica_range import range_problems
from everstep.trainer.config.resume_arguments import ResumeArguments
from everstep.trainer.config.sections import RunSettings


def problems_of(config: RunSettings) -> list[str]:
    """Return the conflicts between settings whose values are each valid."""
    return [*_cluster_problems(config), *range_problems(config), *_script_problems(config)]


def _cluster_problems(config: RunSettings) -> Iterator[str]:
    if config.cluster.devices > MAX_DEVICES:
        yield (
            f"cluster.devices_per_node: {config.cluster.devices_per_node:,} on each of "
            f"cluster.nodes ({config.cluster.nodes:,}) are {config.cluster.devices:,} devices, but "
            f"a job may have at most {MAX_DEVICES:,}."
        )
        return
    try:
        check_cluster(config.cluster, config.parallel)
    except ValueError as error:
        yield f"cluster: {error}"


def _script_problems(config: RunSettings) -> Iterator[str]:
    script = config.script
    parallel = config.parallel
    checkpoint = config.checkpoint
    if script.world_size != parallel.devices:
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
    if why := megatron.why_no_hooks or megatron.why_not.skips:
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


def ignored_tolerance(config: RunSettings) -> str:
    """Return a warning if the job has a batch tolerance that its script rules out, or ""."""
    why = config.megatron.why_not.fewer_replicas or config.megatron.why_not.batch_tolerance
    if not (why and config.train.batch_tolerance):
        return ""
    return f"WARNING: train.batch_tolerance has no effect, because {why}."
