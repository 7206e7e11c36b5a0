"""Which training stages a resumed run has, given its record and the job that is asked for now.

1. The same job as at the last start keeps the recorded stages, with confirmed changes and updates.
2. A job that leaves the steps so far as they were is accepted. So is one that does from the last
   recorded change on: the run keeps its own stages before that. If such a job would undo an update
   that lies ahead, the user must confirm that.
3. Any other change of what a stage can set becomes a new stage, once the user has confirmed it.

Every process of a job decides this for itself, from the same files. `trainer.launch.resume` refuses
changes of all other settings.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import msgspec

from everstep.elastic.launch.run_spec import RunSpec
from everstep.elastic.protocol.data_order import merged
from everstep.elastic.protocol.updates import Update
from everstep.elastic.run_files.earlier_run import STAGES
from everstep.health.formatting import counted
from everstep.ntp.layout.ranges import Range
from everstep.trainer.config.changes import (
    DATA,
    DEFERRED,
    change_lines,
    check_stages,
    first_difference,
    from_step_on,
    paths_of,
    resizes,
    staged_settings,
    with_staged,
)
from everstep.trainer.config.run import RunConfig
from everstep.trainer.config.stages import stage_at, stages_of, with_ends
from everstep.trainer.data.identity import fingerprints
from everstep.trainer.data.samples import open_samples
from everstep.trainer.launch.resume import KEEP_WEIGHTS, Resumable
from everstep.trainer.launch.stored_text import as_trained
from everstep.trainer.model.stage_record import StageRecord, of_checkpoint, of_run


@dataclass(frozen=True, slots=True)
class Staged:
    """The job that the workers start with, and the fields of its `StageRecord` that this `config`
    does not give. `notes` are for the user. With `problems`, the job must not start. `aside`
    takes their place if it is refused for other reasons, as no confirmation would help then."""

    config: RunConfig
    asked: dict[str, Any]
    since: int = 0
    update: dict[str, Any] | None = None
    notes: tuple[str, ...] = ()
    problems: tuple[str, ...] = ()
    aside: tuple[str, ...] = ()

    def recorded(self, run: RunSpec) -> RunSpec:
        """The run of `config` with the whole record, and with the update that it begins with."""
        more = {"asked": self.asked, "since": self.since, "update": self.update}
        run = replace(run, settings={**run.settings, STAGES: run.settings[STAGES] | more})
        if self.update is None:
            return run
        first = Update(self.update["id"], json.dumps(self.update["settings"]))
        return replace(run, staging=replace(run.staging, first=first))


def staged(config: RunConfig, found: Resumable, run_dir: Path, *, is_whole: bool) -> Staged:
    """The job with the stages that it has in this run. Raises ValueError.

    `is_whole`: this process starts the whole job. Otherwise the job may be running already, so an
    update stays apart from the settings that all of its processes must have in common.
    """
    is_confirmed = config.checkpoint.new_stage
    config, asked = _confirming(config, False), staged_settings(config)
    if found.earlier is None and not found.checkpoints:
        return Staged(config, asked)
    record = _record(config, found)
    change = _Change(config, _relocated(record.flattened(), config, found, run_dir), found, run_dir)
    result = change.decide(is_confirmed)
    problems = tuple(change.validation_errors(result.config)) or result.problems
    if record.update is not None and not is_whole and _continues(record, result, found):
        started = with_staged(config, record.trained)
        result = replace(result, config=started, since=record.since, update=record.update)
    return replace(result, problems=problems)


def as_asked(config: RunConfig, settings: Mapping[str, Any]) -> RunConfig:
    """What another process must be given to arrive at `config` with these stored `settings`."""
    if STAGES not in settings:
        return config
    return _confirming(with_staged(config, settings[STAGES]["asked"]), True)


def _continues(record: StageRecord, result: Staged, found: Resumable) -> bool:
    """Whether the command is that of the last start, or says what the updates since have made of
    it, as the file of `everstep update --file` does."""
    if result.asked == (record.asked or record.trained):
        return True
    new = result.config
    updated = with_staged(new, record.flattened().trained)
    if (updated.train.steps, updated.data.kind) != (new.train.steps, new.data.kind):
        return False
    return first_difference(updated, new, range(new.train.steps), _left_out(new, found)) is None


def _confirming(config: RunConfig, confirms: bool) -> RunConfig:
    checkpoint = config.checkpoint.model_copy(update={"new_stage": confirms})
    return config.model_copy(update={"checkpoint": checkpoint})


def _left_out(config: RunConfig, found: Resumable) -> tuple[Range, ...]:
    return merged((*found.left_out, *(Range(each, each + 1) for each in config.data.leave_out)))


def _record(config: RunConfig, found: Resumable) -> StageRecord:
    """The journal's record, unless the checkpoint has another past, as one has that the run left
    with --from-step."""
    if found.earlier is None:
        return of_checkpoint(found.checkpoints[0].manifest.settings)
    record = of_run(found.earlier)
    if not found.checkpoints:
        return record
    manifest, flat = found.checkpoints[0].manifest, record.flattened()
    saved = of_checkpoint(manifest.settings).moved(flat.sources)
    trained = with_staged(config, flat.trained)
    steps, left_out = range(manifest.step + 1), _left_out(config, found)
    if first_difference(trained, with_staged(trained, saved.trained), steps, left_out) is None:
        return record
    return StageRecord(flat.trained | saved.trained, saved.sources or flat.sources)


def _relocated(
    record: StageRecord, config: RunConfig, found: Resumable, run_dir: Path
) -> StageRecord:
    """The record with the job's paths for the data that have only moved."""
    own, paths = staged_settings(config), paths_of(config)
    data = {name: own[name] for name in DATA}
    trained = own | record.trained
    if trained["data.kind"] != config.data.kind:
        # No stage changes the kind, so the fingerprint of the first one decides.
        trained |= data
    elif not record.sources and trained != trained | data:
        fingerprint = open_samples(as_trained(config, run_dir)).fingerprint
        if any(each.get("data") == fingerprint for each in found.settings):
            trained |= data
    record = msgspec.structs.replace(record, trained=trained)
    if record.sources.keys() <= {*paths}:
        return record
    unknown = [path for path in paths if path not in record.sources]
    return record.moved(
        dict.fromkeys(paths, "") | fingerprints(as_trained(config, run_dir), unknown)
    )


class _Change:
    """From the stages of a `record` to those that are `wanted`."""

    def __init__(
        self, wanted: RunConfig, record: StageRecord, found: Resumable, run_dir: Path
    ) -> None:
        self._wanted, self._record, self._found, self._run_dir = wanted, record, found, run_dir
        self._asked = staged_settings(wanted)
        self._trained = with_staged(wanted, record.trained)
        self._asked_before = with_staged(wanted, record.asked or record.trained)
        self._left_out = _left_out(wanted, found)
        self._steps, self._start = found.steps_so_far, found.next_step
        self._option = "--set checkpoint.new_stage=true" if wanted.script.path else "--new-stage"
        self._since = record.since
        if record.asked is None:
            self._since = stage_at(self._trained.train, self._steps - 1).first_step

    def decide(self, is_confirmed: bool) -> Staged:
        """The job to start; one with a problem is the job that a confirmation would start."""
        wanted, trained, since, start = self._wanted, self._trained, self._since, self._start
        if self._asked == staged_settings(self._asked_before):
            check_stages(trained)
            return self._kept(trained)
        if self._differs(wanted, range(self._steps)) is None:
            return self._accepted(Staged(wanted, self._asked), is_confirmed)
        with suppress(ValueError):  # What no stage can be is reported below.
            joined = from_step_on(trained, wanted, since, self._left_out)
            if self._differs(joined, range(max(self._steps, since + 1))) is None:
                return self._accepted(self._kept(joined), is_confirmed)
        if problem := next(self._stages_in_the_past(), None):
            raise ValueError(problem)
        joined = from_step_on(trained, wanted, start, self._left_out)
        lines = change_lines(trained, joined, start, self._left_out)
        if is_confirmed:
            notes = (f"the new stage begins at step {start}", *(f"  {each}" for each in lines))
            return Staged(joined, self._asked, start, notes=notes)
        shown = [
            f"  {each}" for each in lines or ["only steps that have been trained would differ"]
        ]
        hint = list(self._schedule_hint())
        also = "\n".join(["These settings differ too, and would begin a new stage:", *shown, *hint])
        # With too few steps, the schedule may differ for that reason only.
        aside = (also,) if self._steps <= wanted.train.steps else ()
        return Staged(
            joined, self._asked, start, problems=(self._question(shown, hint),), aside=aside
        )

    def validation_errors(self, config: RunConfig) -> Iterator[str]:
        """Why the run cannot continue with the stages of `config`, confirmed or not."""
        yield from self._changed_data(config)
        if not self._found.checkpoints:
            return
        checkpoint, train = self._found.checkpoints[0], config.train
        manifest = checkpoint.manifest
        if manifest.position is not None and resizes(self._trained.train, train):
            yield f"{DEFERRED}; set them back. {KEEP_WEIGHTS}"
        if manifest.job != config.job and self._found.earlier is None:
            # A branch of another job's run would remove the checkpoints that it resumes from.
            step = self._differs(config, range(train.steps))
            if step is not None:
                lines = change_lines(self._trained, config, step, self._left_out)
                head = (
                    f"checkpoint.location: {checkpoint.folder} is of job {manifest.job}, which has "
                    "other settings; to branch off it, copy the checkpoint to another location, "
                    f"and set job to {manifest.job}:"
                )
                yield "\n  ".join([head, *lines])

    def _changed_data(self, config: RunConfig) -> Iterator[str]:
        """Raises ValueError for data of an earlier stage that are gone."""
        named, first = paths_of(self._wanted), paths_of(config, 1)
        for path in paths_of(config, self._start):
            if path in first and path in named:
                continue  # `trainer.launch.resume` compares the fingerprint of the first stage.
            try:
                now = fingerprints(as_trained(config, self._run_dir), [path])[path]
            except ValueError as error:
                if path in named:
                    raise
                raise ValueError(
                    f"the run's earlier steps trained on {path}, and a rollback needs it: {error}. "
                    "Restore it, or list all of the run's stages in the job with their new paths"
                ) from None
            if self._record.sources.get(path, now) != now and path not in first:
                yield (
                    f"{path} has changed since the run trained on it; restore its files, and give "
                    "new data another path"
                )

    def _differs(self, config: RunConfig, steps: range) -> int | None:
        return first_difference(self._trained, config, steps, self._left_out)

    def _accepted(self, result: Staged, is_confirmed: bool) -> Staged:
        """A job that leaves the steps so far as they were. It needs a confirmation only if it loses
        a change that the run has recorded for later steps, and that the last command lacked."""
        step, left_out = max(self._since, self._start), self._left_out
        recorded, kept = (
            {*change_lines(self._asked_before, each, step, left_out)}
            for each in (self._trained, result.config)
        )
        lines = change_lines(self._trained, result.config, self._start, left_out)
        if recorded <= kept or not lines:
            return result
        shown = [f"  {each}" for each in lines]
        if is_confirmed:
            return replace(result, notes=("the job replaces what an update had set:", *shown))
        text = [
            f"`everstep update` has changed later steps of the run in {self._run_dir}, and the "
            "edited job would undo that:",
            *shown,
            f"To keep the update, list it in train.stages. To drop it, add {self._option}.",
        ]
        return replace(result, problems=("\n".join(text),))

    def _kept(self, config: RunConfig) -> Staged:
        if staged_settings(config) == self._asked:
            return Staged(config, self._asked)
        note = f"the run keeps its recorded stages; the last change began at step {self._since}"
        lines = change_lines(self._wanted, config, max(self._since, self._start), self._left_out)
        if lines:
            note += ", and it differs from this command:"
        return Staged(config, self._asked, self._since, notes=(note, *(f"  {e}" for e in lines)))

    def _stages_in_the_past(self) -> Iterator[str]:
        """Stages that were added before the present step, and ended ones that were edited."""
        before, train, start = self._asked_before.train, self._wanted.train, self._start
        known = {
            each.first_step for job in (before, self._trained.train) for each in stages_of(job)
        }
        for stage, end in list(with_ends(train))[1:]:
            first, is_new = stage.first_step, stage.first_step not in known
            is_edited = train.stages[stage.number - 1] not in before.stages
            if not (is_edited and first < start and (is_new or end <= start)):
                continue
            if self._differs(self._wanted, range(first, min(end, start))) is not None:
                remedy = f"set its from_step to {self._steps} or more" if is_new else "set it back"
                yield (
                    f"train.stages, stage {stage.number}: it begins at step {first}, which is in "
                    f"the past, as the run has trained {counted(self._steps, 'step')} with other "
                    f"settings; {remedy}, or go back to a checkpoint before it with --from-step"
                )

    def _question(self, shown: list[str], hint: list[str]) -> str:
        found, start = self._found, self._start
        where = self._run_dir if found.earlier else found.checkpoints[0].location
        how = f"The change can begin a new stage at step {start}, which keeps the optimizer's state"
        if not start:
            how = "It has no checkpoint, so it would begin again with the new ones"
        text = [
            f"the run in {where} has trained {counted(self._steps, 'step')} with other settings. "
            f"{how}:",
            *shown,
            f"To confirm that, add {self._option}.",
            *hint,
        ]
        return "\n".join([*text, KEEP_WEIGHTS] if start else text)

    def _schedule_hint(self) -> Iterator[str]:
        """The remedy if only the length of the schedule differs, as it follows train.steps."""
        length = self._trained.train.schedule_steps
        as_before = with_staged(self._wanted, {"train.decay_steps": length})
        if self._differs(as_before, range(self._steps)) is None:
            is_wsd = self._wanted.train.lr_decay_style == "WSD"
            yield f"To keep the schedule as it was instead, set train.decay_steps to {length}" + (
                "; to decay later, go back with --from-step." if is_wsd else "."
            )
