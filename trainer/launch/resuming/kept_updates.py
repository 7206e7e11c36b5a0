"""Decides which changes of `everstep update` stay in effect when a run starts again.

Only the flags that the user has edited in the launch command since an update get that new value. A
launch that never trains leaves the updates as they were. A start with an earlier --ckpt-step drops
the later ones, as torchrun would, while a job that goes back by itself keeps them.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Final

from everstep.elastic.config.command_line import differences
from everstep.elastic.run_files.flag_record import ARGUMENTS, changed_flags
from everstep.trainer.config.run import RunConfig
from everstep.trainer.config.updated import BY_FLAGS, BY_USER, changed_settings, with_settings
from everstep.trainer.launch.resuming.history import History
from everstep.trainer.launch.resuming.start import (
    NotResumable,
    StartingPoint,
)
from everstep.trainer.model.updates import update_to

_CHOOSES_SCHEDULE: Final = re.compile(r"--(override|use-checkpoint)-opt.param-scheduler")


def with_updates(
    found: StartingPoint, config: RunConfig, history: History, *, loads_schedule: bool
) -> StartingPoint:
    """Add the run's updates to the job's starting point. Raises NotResumable.

    `loads_schedule` says whether Megatron will load a learning rate schedule that the run saved.
    """
    if found.earlier is None:
        return found
    if history.update is not None:
        return _with_update(found, config, history)
    if loads_schedule:
        before = found.earlier.config.get("script", {}).get("arguments", config.script.arguments)
        _check_learning_rate(before, config)
    return found


def _check_learning_rate(before: Sequence[str], config: RunConfig) -> None:
    """Raise NotResumable if the learning rate has changed, and no flag says which rate applies.

    Megatron would fail to load every checkpoint, with an error that names no flag.
    """
    if any(map(_CHOOSES_SCHEDULE.fullmatch, config.script.arguments)):
        return
    for name, old, new in differences(before, config.script.arguments):
        # Megatron uses the last value of a repeated flag.
        old, new = ((values or "0").split(", ")[-1].split()[0] for values in (old, new))
        if name in ("--lr", "--min-lr") and float(old) != float(new):
            raise NotResumable(
                f"{name} has changed from {old} to {new} since the run's last start. Add "
                "--override-opt-param-scheduler to the script's flags to resume with the new rate."
            )


def _with_update(found: StartingPoint, config: RunConfig, history: History) -> StartingPoint:
    """Add what is left of the run's update, and notes that name the resulting flags."""
    record = history.flags
    assert found.earlier is not None and record.update is not None
    kept = partial(record.kept, config=found.earlier.config, launch=config.model_dump(mode="json"))
    new = latest = _updated(config, kept(record.update), history)
    if found.is_ordered and found.abandoned:
        # A user who asks for an earlier checkpoint may be running from one of the later updates.
        new = _updated(config, kept(record.update_before(found.iteration)), history)
    arguments = latest.script.arguments
    unedited = record.update["settings"].get(ARGUMENTS, arguments)
    notes = {
        "The run keeps its updates": _described(config, changed_settings(config, new)),
        "Your edits apply": changed_flags(unedited, arguments),
        "The updates after that iteration are undone": changed_flags(
            arguments, new.script.arguments
        ),
    }
    said = (f"{note} ({'; '.join(changes)})." for note, changes in notes.items() if changes)
    # Even an empty update lets the ranks load the checkpoints that have another learning rate.
    update = update_to(record.update["id"], config, new)
    return replace(found, update=update, notes=(*found.notes, *said))


def _updated(config: RunConfig, settings: dict[str, Any], history: History) -> RunConfig:
    if config.megatron.why_no_hooks:
        settings = {name: it for name, it in settings.items() if name.startswith("script.")}
    elif history.is_corrected and config.megatron.facts_from == "ranks":
        # The ranks have derived these from the updated flags together with the user's edits.
        settings = {name: it for name, it in settings.items() if name not in BY_FLAGS}
    try:
        return with_settings(config, settings)
    except ValueError as error:
        raise NotResumable(
            f"The run's updates ({'; '.join(_described(config, settings))}) do not fit this job. "
            f"Edit these in your command, which then takes precedence.\n{error}"
        ) from None


def _described(config: RunConfig, settings: dict[str, Any]) -> tuple[str, ...]:
    """Return a line for each flag, and each setting of the user's, that `settings` override."""
    arguments = config.script.arguments
    own = (f"{name}={value}" for name, value in settings.items() if name in BY_USER)
    return *changed_flags(arguments, settings.get(ARGUMENTS, arguments)), *own
