"""Where a job on Megatron's own loop starts: from its own --save, or as the script's flags say.

Once a run has saved a checkpoint, the same command resumes from that, whatever --load, --finetune
and --ckpt-step say: these were meant for its first start. Megatron, not everstep, judges flags that
have changed since. The same command also keeps what `everstep update` has changed, as Slurm and
Kubernetes start a job again with the command that it was submitted with.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from msgspec import structs

from everstep.elastic.checkpoint.folder import folders
from everstep.elastic.checkpoint.manifest import CheckpointId
from everstep.elastic.checkpoint.megatron_tracker import latest_iteration
from everstep.elastic.launch.code import Code
from everstep.elastic.launch.restart import Restart
from everstep.elastic.planning.command_shape import command_shape
from everstep.elastic.planning.job_shape import JobShape
from everstep.elastic.protocol.snapshots import SnapshotId
from everstep.elastic.protocol.updates import Update
from everstep.elastic.run_files.earlier_run import EarlierRun, read_config, read_earlier
from everstep.elastic.run_files.run_dir import STEPS
from everstep.elastic.snapshots.files import newest_on_disk
from everstep.health.formatting import counted
from everstep.trainer.config.megatron import LoadConfig
from everstep.trainer.config.run import RunConfig
from everstep.trainer.config.updated import updated, value_of, with_settings
from everstep.trainer.launch.megatron_history import History
from everstep.trainer.launch.resume import NotResumable, Resumable, Unreadable, earlier_run
from everstep.trainer.model.job_shape import job_shape
from everstep.trainer.script.command_line import differences


@dataclass(frozen=True, slots=True)
class MegatronStart(Resumable):
    """`saved` is the iteration of the newest checkpoint in `save`, if it has one. The job starts
    after `iteration`, which it loads from `source`, or from nowhere if that is empty. `checkpoint`
    and `snapshot_on_disk` are as in `MegatronRules`. `notes` say which newer states it ignores."""

    save: str = ""
    saved: int | None = None
    iteration: int = 0
    source: str = ""
    checkpoint: CheckpointId | None = None
    snapshot_on_disk: SnapshotId | None = None
    is_own_save: bool = False
    """Whether the run in the directory has saved what is in `save`."""
    notes: tuple[str, ...] = ()
    update: Update | None = None
    """The update that the run keeps."""

    @property
    def newest(self) -> CheckpointId | None:
        """The newest state in --save."""
        if self.snapshot_on_disk is not None:
            return CheckpointId(self.snapshot_on_disk.step, self.snapshot_on_disk.generation)
        if self.is_own_save:
            return self.checkpoint
        return CheckpointId(self.saved - 1, 0) if self.saved else None

    def shaped(self, shape: JobShape) -> JobShape:
        """The job with the step at which it starts."""
        assert shape.megatron is not None
        rules = replace(
            shape.megatron,
            first_step=self.iteration,
            saved=self.checkpoint,
            snapshot_on_disk=self.snapshot_on_disk,
            update=self.update,
        )
        return replace(shape, megatron=rules)

    def is_done(self, config: RunConfig) -> bool:
        """Whether the run has all steps that its updated command asks for."""
        return Resumable.is_done(self, updated(config, self.update))

    def restart(self, now: Mapping[str, Any], code: Code | None = None) -> Restart | None:
        """How the run continues, with Megatron's name of the checkpoint."""
        if (restart := Resumable.restart(self, now, code)) is None:
            return None
        name = f"iter_{self.iteration:07}" if self.checkpoint else None
        name = self.snapshot_on_disk.folder if self.snapshot_on_disk else name
        entry = structs.replace(restart.entry, checkpoint=name)
        if self.update is not None:
            update = {"id": self.update.id, "settings": json.loads(self.update.settings)}
            entry = structs.replace(entry, update=update)
        return replace(restart, entry=entry)

    def describe(self, run_dir: Path) -> str | None:
        """What was found, and after which iteration the job starts; None: nothing was."""
        how = f"it resumes after iteration {self.iteration}, from {self.source}"
        if not self.iteration:
            weights = f", with the weights in {self.source}" if self.source else ""
            how = f"it starts with the first iteration{weights}"
        how = "; ".join((how, *self.notes))
        if self.earlier is not None:
            steps = counted(self.earlier.committed_steps, "committed step")
            return f"{run_dir} has a run with {steps}: {how}"
        return f"this is a new run: {how}" if self.source else None


def look_at_save(config: RunConfig, run_dir: Path, *, new: bool | None) -> MegatronStart:
    """Find where the job starts. Raises NotResumable.

    `new`: the run directory may have no run. It is None for a process of a job on many hosts, which
    may be running already.
    """
    earlier = None
    if new is not None:
        earlier = earlier_run(run_dir, new)
    else:
        with suppress(OSError):
            earlier = read_earlier(run_dir)
    try:
        return _start(config, run_dir, earlier)
    except OSError as error:
        raise Unreadable(f"the checkpoints in --save or --load cannot be read: {error}") from None


def _start(config: RunConfig, run_dir: Path, earlier: EarlierRun | None) -> MegatronStart:
    """Where the job starts, given the `earlier` run in its directory. Raises OSError."""
    load = config.megatron.load
    save = config.checkpoint.location if config.checkpoint.is_on else ""
    saved = latest_iteration(save) if save else None
    found = MegatronStart(earlier, save=save, saved=saved)
    history = History(run_dir) if earlier is not None else History()
    is_same_job = earlier is not None and earlier.job == config.job
    # Where --load is --save, the checkpoint may be the one that the user brought.
    if saved and is_same_job and (not _is_same(load.folder, save) or history.checkpoints):
        found = _resumed(found, saved, history, load)
    else:
        iteration, source = _as_flags_say(load)
        found = replace(found, iteration=iteration, source=source)
    # Agents write a snapshot there if Megatron cannot save a checkpoint, or not in time.
    written = newest_on_disk(save, history.has_snapshot) if save else None
    if written is not None and written.step >= found.iteration:
        source = written.folder_in(save)
        found = replace(found, iteration=written.step + 1, source=source, snapshot_on_disk=written)
    if found.checkpoint or found.snapshot_on_disk:
        found = replace(found, notes=(*found.notes, *_non_persistent(found, load)))
    if earlier is not None and history.update is not None:
        found = _with_update(found, config, earlier.config, history.update)
    return found


def _with_update(
    found: MegatronStart, config: RunConfig, before: Mapping[str, Any], last: Mapping[str, Any]
) -> MegatronStart:
    """The start of a run that was last started with the settings `before`, and then got an update.
    What the user has changed since counts more than that. Raises NotResumable."""

    def is_as_before(name: str) -> bool:
        section, setting = name.split(".")
        return bool(before.get(section, {}).get(setting) == value_of(config, name))

    if not (is_as_before("script.path") and is_as_before("script.arguments")):
        note = f"it runs this command as it is, and not update {last['id']} of another one"
        return replace(found, notes=(*found.notes, note))
    settings = {name: value for name, value in last["settings"].items() if is_as_before(name)}
    try:
        new = with_settings(config, settings)
    except ValueError as error:
        raise NotResumable(
            f"the run's update {last['id']} does not fit this job; start it with the script's "
            f"updated arguments instead: {error}"
        ) from None
    update = Update(last["id"], json.dumps(settings), command_shape(job_shape(new)))
    changes = ", ".join(map(str, differences(config.script.arguments, new.script.arguments)))
    note = f"it keeps update {update.id}" + f" ({changes})" * bool(changes)
    return replace(found, update=update, notes=(*found.notes, note))


def _resumed(found: MegatronStart, saved: int, history: History, load: LoadConfig) -> MegatronStart:
    """The start of a run whose tracker names iteration `saved`. Raises OSError."""
    found, sound = replace(found, is_own_save=True), [saved]
    if history.is_corrupt(saved):
        note = f"the checkpoint of iteration {saved} is not loaded, as its weights may be corrupt"
        found = replace(found, notes=(note,))
        older = history.sound_before(saved)
        sound = [each for each in older if Path(found.save, f"iter_{each:07}").is_dir()]
    if sound:
        checkpoint = CheckpointId(max(sound) - 1, history.generation)
        return replace(found, iteration=max(sound), source=found.save, checkpoint=checkpoint)
    if _is_same(load.folder, found.save):
        # The ranks then load what they loaded at the run's first start.
        first = history.first_iteration
        return replace(found, iteration=first, source=found.save if first else "")
    iteration, source = _as_flags_say(load)
    return replace(found, iteration=iteration, source=source)


def _non_persistent(found: MegatronStart, load: LoadConfig) -> Iterator[str]:
    """Notes on global non-persistent checkpoints that are newer than what the run resumes from."""
    is_of_load = load.non_persistent in (None, f"{load.folder}/non_persistent")
    folder = f"{found.save}/non_persistent" if is_of_load else str(load.non_persistent)
    with suppress(OSError):
        if (iteration := latest_iteration(folder) or 0) > found.iteration:
            yield f"the non-persistent checkpoint of iteration {iteration} in {folder} is not used"


def start_problems(found: MegatronStart, config: RunConfig, run_dir: Path) -> Iterator[str]:
    """Why the job cannot start with what is there."""
    earlier, load = found.earlier, config.megatron.load.folder
    if earlier is not None and earlier.job not in (None, config.job):
        yield (
            f"{run_dir} has a run of job {earlier.job}, and this is job {config.job}; choose "
            "another --run-dir, or set job to that name"
        )
    elif (other := _other_save(found, run_dir)) is not None:
        before, now = (f"--save {each}" if each else "no --save" for each in (other, found.save))
        yield (
            f"{run_dir} has a run with {before}, and this job has {now}; choose another --run-dir "
            "for it, and give --load if it is to continue from checkpoints that were moved"
        )
    elif not found.is_own_save and has_everstep_checkpoints(found.save):
        yield (
            f"--save {found.save} has checkpoints of everstep's loop, which Megatron cannot load; "
            "give --loop everstep to resume from them, or choose another --save"
        )
    elif found.snapshot_on_disk is not None and (earlier is None or earlier.job is None):
        yield (
            f"{found.source} has the newest state of a run that is not in {run_dir}; give that "
            "run's --run-dir, or remove the snapshot, or choose another --save"
        )
    elif not (found.saved is None or found.is_own_save or _is_same(load, found.save)):
        yield (
            f"--save {found.save} has a checkpoint of iteration {found.saved}, which this new run "
            f"would not load and may overwrite; give --load {found.save} to resume from it, or "
            "choose another --save"
        )


def _other_save(found: MegatronStart, run_dir: Path) -> str | None:
    """The --save of the run in the directory, if it has trained with another one; empty: none."""
    earlier = found.earlier
    if earlier is None or not earlier.committed_steps or "checkpoint" not in earlier.config:
        return None
    location = str(earlier.config["checkpoint"].get("location", ""))
    before = location if Path(location).is_absolute() else ""
    if not (before and found.save):
        return None if before == found.save else before
    # A run directory in --save was moved with it.
    is_moved = _is_same(str(run_dir.absolute().parent), found.save)
    return None if is_moved or _is_same(before, found.save) else before


def has_everstep_checkpoints(save: str) -> bool:
    """Whether everstep's loop has saved in a --save folder."""
    with suppress(OSError):
        return Path(save).is_absolute() and bool(folders(save))
    return False


def loop_of_run(run_dir: Path) -> str | None:
    """The loop on which the run in a directory has trained; None if it has not."""
    with suppress(OSError):
        if (run_dir / STEPS).stat().st_size and (settings := read_config(run_dir)):
            return str(settings.get("script", {}).get("loop", "everstep"))
    return None


def _as_flags_say(load: LoadConfig) -> tuple[int, str]:
    """The iteration that Megatron starts after, and the folder that it loads."""
    source, latest = load.folder or "", latest_iteration(load.folder) if load.folder else None
    if latest is None and load.pretrained:
        return load.iteration or 0, load.pretrained
    latest = load.step if load.step and source else latest
    other = latest_iteration(load.non_persistent) if source and load.non_persistent else None
    if other is not None and other >= (latest or 0):
        source, latest = load.non_persistent or "", other
    if latest is None:
        return 0, ""
    if load.iteration is not None:
        return load.iteration, source
    return 0 if load.finetune else latest, source


def _is_same(folder: str | None, other: str) -> bool:
    return folder is not None and os.path.realpath(folder) == os.path.realpath(other)
