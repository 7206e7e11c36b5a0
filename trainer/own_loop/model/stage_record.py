"""Records a run's training stages: ranges of steps with their own data, batch size or the like.

The record may have stages that are not in the job file. The journal's `start` and `restart` entries
contain the record, and `update_applied` entries extend it. Each checkpoint stores the record too,
except for the fields that depend on the launch command. For runs and checkpoints of versions
without training stages, the record is derived from their stored settings.
"""

from __future__ import annotations

from ast import literal_eval
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace

from everstep.elastic.checkpoint.manifest import Manifest
from everstep.elastic.run_files.earlier_run import STAGES, EarlierRun, read_config
from everstep.elastic.run_files.run_dir import JOURNAL
from everstep.trainer.config.run import RunConfig
from everstep.trainer.config.stages import TrainingStage, stage_at
from everstep.trainer.own_loop.config.changes import STAGED, staged_settings, with_staged


class StageRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """A run's training stages, as JSON values of the settings in `STAGED`."""

    trained: dict[str, Any]
    """The settings that the workers were started with."""
    sources: dict[str, str] = {}
    """The fingerprint of the data at each path in the recorded settings."""
    asked: dict[str, Any] | None = None
    """The settings that the command asked for, or None if they are unknown."""
    since: int = 0
    """The first step of the latest change of training stages that the user confirmed."""
    update: dict[str, Any] | None = None
    """The `id`, `step` and `settings` of an `everstep update` that is not part of `trained`."""

    def flattened(self) -> StageRecord:
        """Return a copy in which the changes from `everstep update` are merged into the settings.

        The changes move from the field `update` into `trained`, which has the settings that the
        workers start with.
        """
        if self.update is None:
            return self
        settings = dict(self.update["settings"])
        sources = self.sources | settings.pop("sources", {})
        asked = self.asked or self.trained
        return StageRecord(self.trained | settings, sources, asked, self.update["step"])

    def moved(self, found: Mapping[str, str]) -> StageRecord:
        """Return a copy with updated paths for the data sets that have been moved.

        `found` maps the current paths to fingerprints of their content, which identify the data.
        """
        free = [path for path in found if path not in self.sources]
        names = {}
        for path, fingerprint in self.sources.items():
            if path not in found and (same := [e for e in free if found[e] == fingerprint]):
                names[path] = same[0]
                free.remove(same[0])
        return replace(
            self,
            trained=_renamed(self.trained, names),
            sources={names.get(path, path): digest for path, digest in self.sources.items()},
            asked=_renamed(self.asked, names),
        )


def of_checkpoint(settings: Mapping[str, Any]) -> StageRecord:
    """Return the training stages in a checkpoint's settings. Raises ValueError if damaged."""
    if STAGES in settings:
        return _read(settings[STAGES])
    known = {name: settings[name] for name in STAGED if name in settings}
    if "train.seed" in settings:
        ramp = literal_eval(settings.get("train.batch_ramp") or "[]")
        known |= {"train.batch_ramp": ramp, "train.stages": []}
    return StageRecord(known)


def stage_of(manifest: Manifest, config: RunConfig) -> TrainingStage:
    """Return the training stage (a range of steps with its own settings) of a checkpoint's step.

    `config` supplies the settings that an old checkpoint lacks.
    """
    trained = with_staged(config, of_checkpoint(manifest.settings).trained)
    return stage_at(trained.train, manifest.step)


def of_run(earlier: EarlierRun) -> StageRecord:
    """Return the training stages that a run had when it ended. Raises ValueError if damaged."""
    if earlier.stages is not None:
        record = _read(earlier.stages)
    else:
        record = StageRecord(of_checkpoint(earlier.settings).trained | _staged_in(earlier.config))
    return replace(record, update=dict(earlier.update)) if earlier.update else record


def may_have_other_stages(config: RunConfig, run_dir: Path) -> bool:
    """Return whether the run's training stages might differ from those in its job file.

    The check reads only config.yaml, so it is cheap enough for thousands of nodes to run.
    """
    if config.checkpoint.new_stage:
        return True
    with suppress(OSError):
        if (run_dir / JOURNAL).exists():
            own = staged_settings(config)
            stored = _staged_in(read_config(run_dir))
            return not stored or own != own | stored
    return False


def _read(stored: Any) -> StageRecord:
    try:
        return msgspec.convert(stored, StageRecord)
    except msgspec.ValidationError as error:
        raise ValueError(f"The run's record of its training stages is damaged: {error}") from None


def _staged_in(sections: Mapping[str, Any]) -> dict[str, Any]:
    paths = ((name, *name.split(".")) for name in STAGED)
    return {name: sections[at][key] for name, at, key in paths if key in sections.get(at, {})}


def _renamed(value: Any, names: Mapping[str, str], key: str = "") -> Any:
    if isinstance(value, dict):
        return {name: _renamed(item, names, name) for name, item in value.items()}
    if isinstance(value, list):
        return [_renamed(item, names) for item in value]
    return names.get(value, value) if key in ("path", "data.path") else value
