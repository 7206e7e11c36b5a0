"""Reads the `Case` of a launch from its settings, its run directory and its checkpoints."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import msgspec

from everstep.elastic.checkpoint.last_load import LastLoad, newest_non_persistent, read_last_load
from everstep.elastic.checkpoint.megatron_tracker import (
    OWN_TRAIN_STATE,
    TRACKER,
    TRAIN_STATE,
    complete_iterations,
    folder_of,
    has_release,
    is_checkpoint_file,
    iterations,
    latest_iteration,
    tracked_iteration,
)
from everstep.elastic.checkpoint.paths import path_of
from everstep.elastic.checkpoint.retries import is_transient
from everstep.elastic.checkpoint.skipped import SKIPPED
from everstep.elastic.protocol.snapshots import SnapshotId
from everstep.elastic.run_files.earlier_run import EarlierRun
from everstep.elastic.run_files.flag_record import ARGUMENTS
from everstep.elastic.snapshots.checksums import Damaged
from everstep.elastic.snapshots.files import newest_on_disk, read_header, shard_files
from everstep.trainer.config.checkpoint_flags import SAVE, just_resumes, load_flags
from everstep.trainer.config.megatron import LoadConfig, MegatronConfig, is_same_folder, reason_in
from everstep.trainer.config.parallel_sizes import parallel_sizes, unfollowed_changes
from everstep.trainer.config.run import RunConfig
from everstep.trainer.launch.resuming.case import Case, Command, State, Stored, Tracker
from everstep.trainer.launch.resuming.history import History
from everstep.trainer.model.megatron_checkpoints import looks_whole
from everstep.trainer.script import code_archive
from everstep.trainer.script.training_data import initial_weights, training_data
from everstep.trainer.script.training_options import content_digests, option_digests


def read_case(
    config: RunConfig,
    run_dir: Path,
    earlier: EarlierRun | None,
    history: History,
    code: Mapping[str, str],
) -> Case:
    """Gather what the table needs. `code` has the digests of the job's files. Raises OSError."""
    save = config.checkpoint.location if config.checkpoint.is_on else ""
    if not save:
        run = Stored(earlier, why_other_run(earlier, config, run_dir))
        return Case(_command(config, run_dir, run, history, code), run, Tracker())
    saved = _latest_in(save, history, is_bridge=config.megatron.bridge)
    run = _stored(config, run_dir, earlier, history, saved)
    named = tracked_iteration(save)
    there = iterations(save)
    tracker = Tracker(
        named=named,
        saved=saved,
        iterations=there,
        untracked=_newest_whole(save, there) if saved is None and earlier is None else None,
        has_skipped=bool(iterations(path_of(save, SKIPPED))),
        is_by_another=run.is_own and _is_by_another(save, named, run.snapshot, history),
    )
    return Case(_command(config, run_dir, run, history, code), run, tracker)


# The command.


def _command(
    config: RunConfig, run_dir: Path, run: Stored, history: History, code: Mapping[str, str]
) -> Command:
    load = config.megatron.load
    arguments = config.script.arguments
    save = config.checkpoint.location if config.checkpoint.is_on else ""
    flags = load_flags(load, config.checkpoint.location, arguments)
    is_from_save = flags.get("--load") == SAVE
    selected: State | OSError
    in_load = steps_in_load = None
    try:
        selected = _as_flags_say(config.megatron)
        if is_from_save and selected.source == load.folder:
            selected = selected._replace(source=config.checkpoint.location)
        in_load = load.offered_iteration()
        steps_in_load = _steps_in(load.folder) if load.folder and load.step else None
    except OSError as error:
        if is_transient(error) and (is_from_save or not (run.checkpoint or run.snapshot)):
            raise
        selected = error
    # A blend may have thousands of files, and most commands resume whatever these hold.
    is_compared = run.last is not None and not just_resumes(flags)
    updated = history.update["settings"] if history.update else {}
    return Command(
        save=save,
        run_dir=run_dir,
        flags=flags,
        selected=selected,
        in_load=in_load,
        steps_in_load=steps_in_load,
        weights=initial_weights(load) if is_compared and not is_from_save else "",
        options=option_digests(arguments),
        contents=content_digests(arguments) if is_compared else {},
        files=code,
        data=training_data(arguments) if is_compared else (),
        steps=max(config.train.steps, updated.get("train.steps", 0)),
    )


def _as_flags_say(megatron: MegatronConfig) -> State:
    """Return the starting iteration and the checkpoint directory that Megatron's flags select."""
    load = megatron.load
    source = load.folder or ""
    latest = latest_iteration(load.folder) if load.folder else None
    if latest is None and load.pretrained:
        return State(load.iteration or 0, load.pretrained)
    latest = load.step if load.step and source else latest
    other = latest_iteration(load.non_persistent) if source and load.non_persistent else None
    # Megatron-LM prefers a newer non-persistent checkpoint even to --ckpt-step.
    if other is not None and other >= (latest or 0) and not (megatron.bridge and load.step):
        source = load.non_persistent or ""
        latest = other
    if latest is None:
        return State()
    if load.iteration is not None:
        return State(load.iteration, source)
    return State(0 if load.finetune else latest, source)


def _steps_in(folder: str) -> list[int] | None:
    # With --freeze-all-layers, the tracker is all that Megatron saves.
    there = iterations(folder)
    return there if there or latest_iteration(folder) is None else None


# The run.


def _stored(
    config: RunConfig,
    run_dir: Path,
    earlier: EarlierRun | None,
    history: History,
    saved: int | None,
) -> Stored:
    save = config.checkpoint.location
    load = config.megatron.load
    # Agents write a snapshot there if Megatron cannot save a checkpoint, or not in time.
    snapshot = newest_on_disk(save, history.has_snapshot)
    abandoned = history.unfinished.stop if history.unfinished else 0
    why_other = why_other_run(earlier, config, run_dir)
    is_same_job = earlier is not None and earlier.job == config.job
    # Until a run has trained, whatever is in --save is from another one.
    has_trained = earlier is not None and (
        earlier.committed_steps or history.checkpoints or snapshot
    )
    is_same_run = is_same_job and not why_other
    is_own = is_same_run and bool(has_trained)
    last = read_last_load(save) if is_own else None
    # If --load equals --save, the checkpoint may be the user's initial one.
    may_be_initial = is_same_folder(load.folder, save) and not (history.checkpoints or abandoned)
    if snapshot and not (load.step or load.renumbers) and (saved or 0) > history.first_iteration:
        # The plain command has continued a run that had only snapshots.
        may_be_initial = False
    has_checkpoints = (
        bool(saved) and is_same_job and not (may_be_initial and tracked_iteration(save))
    )
    checkpoint, why_not_tracked = None, ""
    if saved and has_checkpoints:
        # Upcycling saves before the run has trained.
        began = last or read_last_load(save)
        foreign = began.foreign if began else []
        checkpoint, why_not_tracked = _own_checkpoint(
            save, saved, history, config.megatron, foreign
        )
    non_persistent = _non_persistent(save, load, history, last) if is_own else None
    misfit = _changed_sizes(snapshot, last, config) if snapshot and last else ""
    if not (non_persistent or (checkpoint and checkpoint.checkpoint)) and is_guessed(config):
        # That would be a refusal, so the ranks must confirm the sizes first.
        misfit = ""
    # Without the record, the journal still tells what the tracker should name.
    generation = last.generation if last else 0
    before = earlier.config.get("script", {}) if earlier else {}
    return Stored(
        earlier=earlier,
        why_other=why_other,
        is_own=is_own,
        has_own_checkpoints=has_checkpoints,
        checkpoint=checkpoint,
        why_not_tracked=why_not_tracked,
        non_persistent=non_persistent,
        snapshot=snapshot,
        misfit=misfit,
        first_iteration=history.first_iteration,
        abandoned=abandoned,
        last=last,
        saved_since=history.saved_since(generation),
        is_rolled_back_since=history.is_rolled_back_since(generation),
        commands=_commands(last, before.get("arguments"), history) if is_same_run else (),
        is_updated_since=bool(history.updates_since(generation)),
        is_resized=((last and last.world_size) or before.get("world_size"))
        != config.script.world_size,
    )


def _commands(
    last: LastLoad | None, latest: Sequence[str] | None, history: History
) -> list[dict[str, str]]:
    """Return the options of the run's last load, and of each update since."""
    known = last.written if last else []
    updates = history.updates_since(last.generation if last and known else 0)
    lines = [settings[ARGUMENTS] for settings in updates if ARGUMENTS in settings]
    if not known:
        # Earlier releases and launches without hooks have recorded none.
        given = latest if history.trained_arguments is None else history.trained_arguments
        lines = [] if given is None else [given, *lines]
    return [*known, *map(option_digests, lines)]


def why_other_run(earlier: EarlierRun | None, config: RunConfig, run_dir: Path) -> str:
    """Return the refusal for a run with another job's name or another --save, or ""."""
    if earlier is None:
        return ""
    if earlier.job not in (None, config.job):
        return (
            f"{run_dir} has a run of job {earlier.job}, but this is job {config.job}. Choose "
            f"another --run-dir, or set job to {earlier.job}."
        )
    # Without hooks, only the script knows its --save.
    is_known = "checkpoint" in earlier.config and not config.megatron.why_no_hooks
    if not (earlier.committed_steps and is_known):
        return ""
    save = config.checkpoint.location if config.checkpoint.is_on else ""
    location = str(earlier.config["checkpoint"].get("location", ""))
    megatron = earlier.config.get("megatron", {})
    if reason_in(earlier.config, "hooks"):
        location = megatron.get("plain_save") or save
    before = location if path_of(location).is_absolute() else ""
    # A run directory inside --save was moved together with the checkpoints.
    places = (before, str(run_dir.absolute().parent)) if before and save else ()
    if before == save or any(is_same_folder(place, save) for place in places):
        return ""
    old, new = (f"--save {path}" if path else "no --save" for path in (before, save))
    return (
        f"{run_dir} has a run with {old}, but this job has {new}. Choose another --run-dir. To "
        "continue from checkpoints that were moved, also give --load."
    )


def _own_checkpoint(
    save: str, saved: int, history: History, megatron: MegatronConfig, foreign: list[int]
) -> tuple[State | None, str]:
    """Return the checkpoint from which a run resumes, and why that is not the tracked one, `saved`.

    That one is skipped if a rollback has abandoned it, or if it is among the `foreign` ones and
    the run has not overwritten it.
    """
    is_foreign = history.is_foreign(saved, foreign, tracked_iteration(save))
    if not (is_foreign or history.is_corrupt(saved)):
        return State(saved, save, history.checkpoint_of(saved)), ""
    why = "it is from before the fine-tuning" if is_foreign else "a rollback has abandoned it"
    note = f"The checkpoint of iteration {saved} is not loaded, because {why}."
    sound = [number for number in history.sound_before(saved) if folder_of(save, number).is_dir()]
    # A save is not in the journal if it ended while no controller could record it.
    unrecorded = [
        number
        for number in _ended_saves(save, is_bridge=megatron.bridge)
        if history.first_iteration < number < saved
        if number not in (*history.checkpoints, *foreign) and not history.is_corrupt(number)
    ]
    newest = _newest_whole(save, unrecorded)
    # A fine-tuning run that began under 0.8.0 has not recorded which one is its base.
    may_be_base = megatron.load.has_base_in(save) and not has_release(save)
    if newest and (foreign or not may_be_base):
        sound.append(newest)
    if sound:
        return State(max(sound), save, history.checkpoint_of(max(sound))), note
    if is_same_folder(megatron.load.folder, save):
        # The ranks then load what they loaded at the run's first start.
        first = history.first_iteration
        return State(first, save if first or has_release(save) else ""), note
    return None, note


def _non_persistent(
    save: str, load: LoadConfig, history: History, last: LastLoad | None
) -> State | None:
    folder = load.own_non_persistent(save)
    # A rollback may have left an abandoned one there.
    if folder is None or history.unfinished or (last is None and history.is_rolled_back_since(0)):
        return None
    iteration = newest_non_persistent(save, folder)
    source = str(path_of(save, folder))
    return State(iteration, source, history.checkpoint_of(iteration)) if iteration else None


def _changed_sizes(written: SnapshotId, last: LastLoad, config: RunConfig) -> str:
    """Describe the changes that a snapshot cannot follow, or return ""."""
    files = shard_files(written.folder_in(config.checkpoint.location))
    ranks = config.parallel.devices
    if len(files) not in (0, ranks) and _is_bound_to_rank(files[0]):
        return f"the world size from {len(files)} to {ranks}"
    return unfollowed_changes(last.parallel_sizes, parallel_sizes(config))


def is_guessed(config: RunConfig) -> bool:
    """Return whether the sizes come neither from a read of the script nor from its ranks."""
    return code_archive.is_guessed() and config.megatron.facts_from == "read"


def _is_bound_to_rank(first_shard: Path) -> bool:
    """Return whether a shard has no place in a replica, as with torch's FSDP2."""
    try:
        with first_shard.open("rb") as file:
            index = msgspec.msgpack.decode(file.read(read_header(file).index_size), type=dict)
    except (Damaged, FileNotFoundError, ValueError, msgspec.DecodeError):
        # The ranks report damage, and fall back by themselves.
        return False
    return index.get("position") == "rank 0"


# The tracker.


def _latest_in(save: str, history: History, *, is_bridge: bool) -> int | None:
    """Return the iteration in the tracker or, if that is lost, the run's newest."""
    if (tracked := tracked_iteration(save)) is not None:
        return tracked
    if not history.generation and not history.checkpoints:
        return latest_iteration(save)
    journaled = history.checkpoints.keys() & iterations(save)
    # The tracker is also missing if the run's first save was cut short, at any of its files.
    ended = _ended_saves(save, is_bridge=is_bridge)
    return max((*journaled, _newest_whole(save, ended) or 0)) or None


def _ended_saves(save: str, *, is_bridge: bool) -> list[int]:
    """Return the iterations whose checkpoints have the files that are written last."""
    ended = complete_iterations(save)
    if is_bridge:
        return [number for number in ended if (folder_of(save, number) / OWN_TRAIN_STATE).exists()]
    return ended


def _newest_whole(save: str, among: list[int]) -> int | None:
    return next((number for number in among[::-1] if looks_whole(folder_of(save, number))), None)


def _is_by_another(
    save: str, tracked: int | None, snapshot: SnapshotId | None, history: History
) -> bool:
    """Return whether the tracked checkpoint was written after the snapshot, and not by the run.

    The times alone prove nothing, because an asynchronous save may end after the snapshot, and a
    copy of --save has new ones. A checkpoint holds its job's flags, so its size tells two apart.
    """
    if not (tracked and snapshot and (folder := folder_of(save, tracked)).is_dir()):
        return False
    written_at = _modified(path_of(snapshot.folder_in(save)))
    if max(_modified(path_of(save, name)) for name in (TRACKER, TRAIN_STATE)) <= written_at:
        return False
    if tracked not in history.sound_before(tracked + 1):
        return not history.is_corrupt(tracked)
    # A rollback rewrites the tracker too, so only the checkpoint's own files can tell.
    files = {path: path.stat() for path in folder.rglob("*") if path.is_file()}
    is_later = any(
        it.st_mtime_ns > written_at for at, it in files.items() if is_checkpoint_file(at)
    )
    size = sum(it.st_size for it in files.values())
    return is_later and history.saved_bytes(tracked) not in (0, size)


def _modified(path: Path) -> int:
    with suppress(FileNotFoundError):
        return path.stat().st_mtime_ns
    return 0
