"""Turns an `everstep update` request into new training stages, on everstep's loop. Does no I/O.

A worker calls `restaged` to check a request, and the controller calls it again once it knows the
step at which the update applies.

A setting of the learning-rate schedule continues the current schedule, without a new warm-up, and
train.stages replaces all stages that have not begun. Stages and updates have these limits:

- A rollback past an update repeats the earlier steps with the old settings.
- The batch size and sequence length cannot change once `train.batch_tolerance` has deferred
  samples.
- A restarted agent or controller needs either the original job file or one with all updates
  applied.
- A script's data, sequence length and code cannot change.
- A stage begins at the same step even if a rollback skips batches. A rollback into an earlier one
  skips only its batches, so the later stage's bad batch can reappear and is then skipped
  separately.
- A custom module that reads `config.rotary_base` does not see a stage's new rotary base. In Gemma
  3, it changes only the global layers.
- Validation always uses the job's original data, at the current sequence length.
"""

from __future__ import annotations

import json
from math import isclose
from typing import Any, Final

from everstep.elastic.protocol.updates import CheckUpdate, Update, UpdateChecked, UpdateRequested
from everstep.trainer.config.aliases import name_in
from everstep.trainer.config.file import load_settings, overridden
from everstep.trainer.config.run import RunConfig
from everstep.trainer.config.schema import schema_at
from everstep.trainer.config.stages import stage_at, stages_of
from everstep.trainer.config.train import SCHEDULE_SETTINGS, TrainConfig
from everstep.trainer.own_loop.config.changes import (
    DEFERRED,
    STAGED,
    change_lines,
    first_step_in,
    from_step_on,
    resizes,
    staged_settings,
    tokens_before,
)
from everstep.trainer.own_loop.config.updated import SOURCES, sources_of, with_update

STAGES: Final = "train.stages"
BY_UPDATE: Final = tuple(name for name in STAGED if name not in ("data.kind", "train.steps"))
"""The settings that can change in a running job."""
REMEDY: Final = "stop the job, which saves a checkpoint, and resume it with the change"
MAX_BYTES: Final = 400_000
"""The size limit of an `everstep update`. A controller's plan may hold two updates, and etcd
accepts 1.5 MB."""


def restaged(
    started: RunConfig, order: CheckUpdate, checked: Update | None = None
) -> UpdateChecked:
    """Compute the job's training stages after the `everstep update` request in `order`.

    `started` has the settings that the job began with. This function opens no data set. It takes
    the data sets' fingerprints from `checked`, which a worker produced when it validated the
    request.
    """
    id, step = order.request.id, order.step
    trained = with_update(started, order.current)
    try:
        new = from_step_on(trained, _wanted(trained, order.request, step), step, order.left_out)
    except ValueError as error:
        return UpdateChecked(id, problem=str(error))
    if order.has_deferred and resizes(trained.train, new.train):
        return UpdateChecked(
            id, problem=f"The update is not possible: {DEFERRED}. Leave them as they are."
        )
    before, after = staged_settings(started), staged_settings(new)
    settings = {name: value for name, value in after.items() if value != before[name]}
    if STAGES in settings:
        settings[STAGES] = [
            e.model_dump(mode="json", exclude_defaults=True) for e in new.train.stages
        ]
    if len(written := json.dumps(settings | {SOURCES: sources_of(checked)})) > MAX_BYTES:
        sizes = f"{len(written) // 1000} kB, but an update is limited to {MAX_BYTES // 1000} kB"
        return UpdateChecked(id, problem=f"The stages take {sizes}. Instead, {REMEDY}.")
    # Training continues during the check, so the stage will begin at a later step than this one.
    changes = tuple(
        line.replace(f"from step {step}:", "from now on:").replace(f"in step {step}:", "now:")
        for line in change_lines(trained, new, step, order.left_out)
    )
    return UpdateChecked(id, Update(id, written), changes)


def _wanted(trained: RunConfig, request: UpdateRequested, step: int) -> RunConfig:
    """Return the settings that `everstep update` requests from `step` on. Raises ValueError."""
    tree = trained.model_dump(mode="json")
    for override in request.overrides:
        if (name := name_in(override)) not in BY_UPDATE:
            if schema_at(name.split(".")) is None:
                # This raises an error that suggests the setting that was probably meant.
                load_settings(tree, "The update", [override])
            raise ValueError(
                f"{name} cannot change in a running job. Instead, {REMEDY}. A running job accepts "
                f"only {', '.join(BY_UPDATE)}."
            )
    if request.replaces_all:
        wanted = load_settings(tree, "The job file", request.overrides)
        borders = {stage.first_step for stage in stages_of(trained.train)}
        for number, stage in enumerate(wanted.train.stages, 1):
            if (first := first_step_in(stage, trained.train, step)) < step and first not in borders:
                raise _in_the_past(number, trained.train, step)
        return wanted
    given = {n: v for section in overridden(request.overrides).values() for n, v in section.items()}
    if "stages" in given:
        trained = _with_later_stages(trained, given.pop("stages"), step)
        tree = trained.model_dump(mode="json")
    stages, now = tree["train"]["stages"], stage_at(trained.train, step)
    # A schedule setting changes the current schedule, in whichever stage that was defined.
    begun = enumerate(trained.train.stages[: now.number])
    schedules = [tree["train"], *(stages[n] for n, stage in begun if stage.names_schedule)]
    if isinstance(peak := given.get("learning_rate"), int | float) and _is_pinned(schedules):
        given.setdefault("min_learning_rate", peak / 10)
    schedules[-1] |= {name: given.pop(name) for name in SCHEDULE_SETTINGS if name in given}
    if "batch_ramp" in given:
        tree["train"]["batch_ramp"] = given.pop("batch_ramp")
    if given and now.first_step < step:
        stages.insert(now.number, {"from_step": step} | given)
    elif given:
        if given.keys() & {"path", "blend"}:
            stages[now.number - 1] |= {"path": None, "blend": []}
        stages[now.number - 1] |= given
    return load_settings(tree, "The update")


def _is_pinned(schedules: list[dict[str, Any]]) -> bool:
    """Return whether min_learning_rate is a default that everstep wrote into a training stage.

    The value counts as a default, and not as the user's choice, if the job began without the
    setting and the value is a tenth of the peak learning rate.
    """
    peak, least = (schedules[-1][name] for name in ("learning_rate", "min_learning_rate"))
    is_default = schedules[0]["min_learning_rate"] is None
    return is_default and bool(peak and least) and isclose(least, peak / 10)


def _with_later_stages(trained: RunConfig, given: Any, step: int) -> RunConfig:
    """Replace the job's training stages that have not begun by `step` with the `given` ones."""
    tree = trained.model_dump(mode="json")
    train = tree["train"]
    begun = trained.train.stages[: stage_at(trained.train, step - 1).number]
    train["stages"] = given
    try:
        listed = TrainConfig.model_validate(train).stages
    except ValueError:
        # This raises an error that explains what is wrong with the stages.
        return load_settings(tree, "The update")
    for number, stage in enumerate(listed, 1):
        if first_step_in(stage, trained.train, step) < step and stage not in begun:
            raise _in_the_past(number, trained.train, step)
    later = (stage for stage in listed if stage not in begun)
    train["stages"] = [stage.model_dump(mode="json") for stage in (*begun, *later)]
    return load_settings(tree, "The update")


def _in_the_past(number: int, trained: TrainConfig, step: int) -> ValueError:
    return ValueError(
        f"{STAGES}, stage {number}: The stage begins in the past, because the job has reached step "
        f"{step}, after {tokens_before(trained, step):,} tokens. Let it begin later, or use --set "
        "to change a setting now."
    )
