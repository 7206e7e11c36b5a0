"""Decides which operating settings of `everstep update` stay in effect when a run starts again."""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from everstep.elastic.config.operating import COMMAND
from everstep.elastic.run_files.flag_record import dotted
from everstep.elastic.run_files.secret_files import placeholder_of, revealed_command
from everstep.trainer.config.run import RunConfig
from everstep.trainer.config.updated import with_settings
from everstep.trainer.launch.resuming.history import History
from everstep.trainer.launch.resuming.start import StartingPoint

SET_ANEW: Final = "EVERSTEP_SET_ANEW"
"""The variable with the names in `everstep resume --set`, whose values may be the last launch's."""


def with_operating(
    found: StartingPoint, config: RunConfig, history: History, run_dir: Path, is_relaunch: bool
) -> StartingPoint:
    """Add the settings that the user has not edited since, and notes. None costs the launch."""
    if found.earlier is None or not history.flags.operating:
        return found
    before = dotted(found.earlier.config)
    now = dotted(config.model_dump(mode="json"))
    for settings in before, now:
        # A teammate cannot read the earlier command, but can tell whether it is the same.
        settings[COMMAND] = placeholder_of(settings.get(COMMAND))
    # Once the nodes have met again, the updates are newer than the command.
    set_anew = () if is_relaunch else os.environ.get(SET_ANEW, "").split(",")
    kept = {
        name: value
        for name, value in history.flags.operating.items()
        if name in now and name not in set_anew and before.get(name, now[name]) == now[name]
    }
    notes = []
    if kept.get(COMMAND) and revealed_command(kept[COMMAND], run_dir) is None:
        del kept[COMMAND]
        notes.append(f"WARNING: Another user has updated {COMMAND}, so this launch has its own.")
    for section in dict.fromkeys(name.partition(".")[0] for name in kept):
        names = [name for name in kept if name.startswith(f"{section}.")]
        try:
            with_settings(config, {name: kept[name] for name in names})
        except ValueError:
            kept = {name: value for name, value in kept.items() if name not in names}
            notes.append(f"WARNING: The update of {', '.join(names)} does not fit, and is undone.")
    if kept:
        notes.append(f"The run keeps its settings ({'; '.join(map(_shown, kept.items()))}).")
    return replace(found, operating=kept, notes=(*found.notes, *notes))


def _shown(setting: tuple[str, Any]) -> str:
    name, value = setting
    return name if name == COMMAND and value else f"{name}={'null' if value is None else value}"
