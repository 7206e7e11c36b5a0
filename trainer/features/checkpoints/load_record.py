"""Records what a job has loaded, and with which command, for the next start to compare with."""

from __future__ import annotations

import json
import os
from collections.abc import Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from msgspec.structs import replace
from torch import nn

from everstep.elastic.checkpoint.last_load import (
    LAST_LOAD,
    LastLoad,
    read_last_load,
    write_last_load,
)
from everstep.elastic.checkpoint.megatron_tracker import iterations, tracked_iteration
from everstep.elastic.checkpoint.paths import path_of
from everstep.elastic.run_files.output import say
from everstep.trainer.base.assignment import RankContext
from everstep.trainer.config.checkpoint_flags import SAVE, just_resumes, load_flags
from everstep.trainer.config.parallel_sizes import parallel_sizes
from everstep.trainer.script import code_archive
from everstep.trainer.script.training_data import initial_weights, training_data
from everstep.trainer.script.training_options import content_digests, option_digests

_LIBRARIES: Final = frozenset(
    {"megatron", "everstep", "torch", "transformer_engine", "apex", "transformers"}
    | {"mamba_ssm", "fla"}
)
"""The packages from whose classes Megatron and Bridge build their models."""


class Loaded(NamedTuple):
    """What the ranks have loaded when training begins."""

    iteration: int
    reads_all_weights: bool = False
    reads_all_optimizer_state: bool = False
    """Whether a replica reads these in full."""
    saved_in_setup: int | None = None
    """The checkpoint that the script has saved before training, as upcycling does. It stays."""
    own_classes: Sequence[str] = ()


def own_classes(model: Sequence[nn.Module]) -> list[str]:
    """Return the names of the other classes that this rank's part of the model has or inherits."""
    kinds = {kind for chunk in model for it in chunk.modules() for kind in type(it).__mro__}
    own = {it for it in kinds if it.__module__.partition(".")[0] not in _LIBRARIES}
    return sorted({it.__name__ for it in own if issubclass(it, nn.Module)})


def is_by_flags(assignment: RankContext) -> bool:
    """Return whether the plan leaves it to the script's flags what Megatron loads."""
    return assignment.plan.checkpoint is None and assignment.megatron.restore is None


def record_load(assignment: RankContext, loaded: Loaded) -> None:
    """Record the load, so that no later start carries out the same change. Raises OSError."""
    save = assignment.config.checkpoint.location
    before = read_last_load(save)
    record = _record_of(assignment, loaded)
    if loaded.saved_in_setup and loaded.saved_in_setup > loaded.iteration:
        record = replace(record, foreign=[*record.foreign, loaded.saved_in_setup])
    if before is not None:
        record = _following(before, record, assignment)
    try:
        write_last_load(save, record)
    except OSError as error:
        # A full disk must not keep a requeued job from training.
        if assignment.megatron.abandoned:
            raise
        say(f"WARNING: The next start may not notice a changed command: {error}")
        if before is not None and before.parallel_sizes not in ({}, record.parallel_sizes):
            # The next start would set this job's snapshot aside.
            with suppress(OSError):
                path_of(save, LAST_LOAD).unlink()


def _record_of(assignment: RankContext, loaded: Loaded) -> LastLoad:
    config = assignment.config
    load = config.megatron.load
    save = config.checkpoint.location
    flags = load_flags(load, save, config.script.arguments)
    # The rank's own settings have the updates, which the user's command lacks.
    given = json.loads(assignment.spec.payload)["script"]["arguments"]
    code = code_archive.current()
    in_load = None
    # A run that resumes does not need its --load.
    with suppress(OSError):
        in_load = load.offered_iteration()
    return LastLoad(
        flags=flags,
        generation=assignment.plan.generation,
        iteration=loaded.iteration,
        tracked=tracked_iteration(save),
        is_ordered=is_by_flags(assignment) and bool(assignment.megatron.abandoned),
        non_persistent=load.own_non_persistent(save),
        in_load=in_load,
        parallel_sizes=parallel_sizes(config),
        data=[] if just_resumes(flags) else training_data(given),
        # JSON cannot hold a path that is not UTF-8.
        run_dir=str(assignment.logs.parent.absolute()).encode(errors="replace").decode(),
        reads_all_weights=loaded.reads_all_weights,
        reads_all_optimizer_state=loaded.reads_all_optimizer_state,
        own_classes=[*loaded.own_classes],
        foreign=iterations(save) if is_by_flags(assignment) and load.has_base_in(save) else [],
        written=[option_digests(given), option_digests(config.script.arguments)],
        contents=content_digests(given),
        files=code.digests() if code else {},
        weights="" if flags.get("--load") == SAVE else initial_weights(load),
        world_size=config.script.world_size,
        slurm_job=os.environ.get("SLURM_JOB_ID", ""),
    )


def _following(before: LastLoad, record: LastLoad, assignment: RankContext) -> LastLoad:
    """Add what still holds of the run's earlier record."""
    # A file without which the run has trained is its output. Release 0.10.0 recorded no `written`.
    same = dict((before.written or record.written)[0].items() & record.written[0].items())
    inputs = {
        name: it
        for name, it in record.contents.items()
        if name in before.contents or name not in same or {*it.split()} & {*before.files.values()}
    }
    record = replace(
        record,
        contents=inputs,
        in_load=before.in_load if record.in_load is None else record.in_load,
        weights=record.weights or before.weights,
        foreign=record.foreign or before.foreign,
    )
    is_changed = before.flags != record.flags
    if is_by_flags(assignment):
        return replace(record, is_ordered=record.is_ordered or is_changed or before.is_ordered)
    is_unsaved = assignment.plan.checkpoint is None and before.tracked == record.tracked
    if before.is_ordered and is_unsaved and not is_changed:
        # The job has loaded a snapshot, and still no checkpoint has the result of that change.
        iteration = before.iteration
        return replace(record, is_ordered=True, generation=before.generation, iteration=iteration)
    return record
