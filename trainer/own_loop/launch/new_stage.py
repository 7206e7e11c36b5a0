"""Decides the training stages of a resumed run, from its recorded stages and the new settings.

1. If the settings are the same as at the last start, the run keeps its recorded stages. These
   include changes made with --new-stage or `everstep update`.
2. New settings are accepted if they would have trained all completed steps the same way. It is
   enough that this holds for the steps since the last recorded change, and the run then keeps its
   earlier stages. If the new settings would undo an `everstep update` of future steps, the user
   must confirm that.
3. Any other change to a setting that may differ between stages begins a new stage, once the user
   has confirmed it with --new-stage.

Every process of a job makes this decision for itself, from the same files. `resume`
refuses changes to all other settings.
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
from everstep.trainer.config.run import RunConfig
from everstep.trainer.config.stages import stage_at, stages_of, with_ends
from everstep.trainer.own_loop.config.changes import (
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
from everstep.trainer.own_loop.controller.job import OwnLoopFactory
from everstep.trainer.own_loop.data.identity import fingerprints
from everstep.trainer.own_loop.data.samples import open_samples
from everstep.trainer.own_loop.launch.resume import KEEP_WEIGHTS, OwnStart
from everstep.trainer.own_loop.launch.stored_text import as_trained
from everstep.trainer.own_loop.model.stage_record import StageRecord, of_checkpoint, of_run


@dataclass(frozen=True, slots=True)
class Staged:
    """The configuration that the workers start with, and the history of its training stages.

    `asked` has the stage settings that the user's command requested. `since` is the first step of
    the latest change of stages that the user confirmed. `update` is an `everstep update` that is in
    effect but not included in `config`.
    """

    config: RunConfig
    asked: dict[str, Any]
    since: int = 0
    update: dict[str, Any] | None = None
    notes: tuple[str, ...] = ()
    """Lines that tell the user about the run's training stages."""
    problems: tuple[str, ...] = ()
    """The reasons why the job must not start."""
    aside: tuple[str, ...] = ()
    """The text to show instead of `problems` if the job is also refused for other reasons, since
    confirming the change of training stages would not help then."""

    def recorded(self, run: RunSpec) -> RunSpec:
        """Return `run` with its training stage history, and any `everstep update` in effect."""
        more = {"asked": self.asked, "since": self.since, "update": self.update}
        run = replace(run, settings={**run.settings, STAGES: run.settings[STAGES] | more})
        if self.update is None:
            return run
        first = Update(self.update["id"], json.dumps(self.update["settings"]))
        assert isinstance(run.create_job, OwnLoopFactory)
        staging = replace(run.create_job.staging, first=first)
        return replace(run, create_job=OwnLoopFactory(staging))


def staged(config: RunConfig, found: OwnStart, run_dir: Path, *, is_whole: bool) -> Staged:
    """Merge the job's training stages with those of the run that it resumes. Raises ValueError.

    `is_whole` is true if this process starts the whole job. Otherwise the process may be joining a
    running job, in which all processes must have the same initial settings. Changes from `everstep
    update` are then returned separately from those settings.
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
    """Return `config` with the training stages that the user's command requested.

    On a resume, the launcher merges the requested stages with those that the run has already
    trained, and `config` is the result. `settings` still records the requested stages. A child
    process receives those, and repeats the merge to arrive at the same `config`.
    """
    if STAGES not in settings:
        return config
    return _confirming(with_staged(config, settings[STAGES]["asked"]), True)


def _continues(record: StageRecord, result: Staged, found: OwnStart) -> bool:
    """Return whether the requested settings are the same as when the run was last started.

    They also count as the same if they differ only by the changes that `everstep update` has made
    since. That happens when a job is restarted with the file given to `everstep update --file`.
    """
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


def _left_out(config: RunConfig, found: OwnStart) -> tuple[Range, ...]:
    return merged((*found.left_out, *(Range(step, step + 1) for step in config.data.leave_out)))


def _record(config: RunConfig, found: OwnStart) -> StageRecord:
    """Return the training stages with which the run has trained so far.

    They come from the run's event log, unless the checkpoint to resume from was trained with other
    stages. That happens if the run had earlier rolled back past that checkpoint with --from-step.
    """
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
    record: StageRecord, config: RunConfig, found: OwnStart, run_dir: Path
) -> StageRecord:
    """Return the recorded training stages with the new paths of datasets that have only moved."""
    own, paths = staged_settings(config), paths_of(config)
    data = {name: own[name] for name in DATA}
    trained = own | record.trained
    if trained["data.kind"] != config.data.kind:
        # No stage changes the kind, so the fingerprint of the first one decides.
        trained |= data
    elif not record.sources and trained != trained | data:
        fingerprint = open_samples(as_trained(config, run_dir)).fingerprint
        if any(settings.get("data") == fingerprint for settings in found.settings):
            trained |= data
    record = msgspec.structs.replace(record, trained=trained)
    if record.sources.keys() <= {*paths}:
        return record
    unknown = [path for path in paths if path not in record.sources]
    return record.moved(
        dict.fromkeys(paths, "") | fingerprints(as_trained(config, run_dir), unknown)
    )


class _Change:
    """A comparison of a resumed run's recorded training stages with the newly requested ones."""

    def __init__(
        self, wanted: RunConfig, record: StageRecord, found: OwnStart, run_dir: Path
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
        """Return the configuration to resume the run with, and any problems that prevent the start.

        If there are problems, the configuration is the one that would apply once the user confirms
        it with --new-stage.
        """
        wanted, trained, since, start = self._wanted, self._trained, self._since, self._start
        if self._asked == staged_settings(self._asked_before):
            check_stages(trained)
            return self._kept(trained)
        if self._differs(wanted, range(self._steps)) is None:
            return self._accepted(Staged(wanted, self._asked), is_confirmed)
        with suppress(ValueError):  # Invalid stages are reported below.
            joined = from_step_on(trained, wanted, since, self._left_out)
            if self._differs(joined, range(max(self._steps, since + 1))) is None:
                return self._accepted(self._kept(joined), is_confirmed)
        if problem := next(self._stages_in_the_past(), None):
            raise ValueError(problem)
        joined = from_step_on(trained, wanted, start, self._left_out)
        lines = change_lines(trained, joined, start, self._left_out)
        if is_confirmed:
            notes = (
                f"The new training stage begins at step {start}.",
                *(f"  {line}" for line in lines),
            )
            return Staged(joined, self._asked, start, notes=notes)
        shown = [
            f"  {line}" for line in lines or ["Only steps that are already trained would differ."]
        ]
        hint = list(self._schedule_hint())
        also = "\n".join(["These settings differ too, and would begin a new stage:", *shown, *hint])
        # With too few steps, the schedule may differ for that reason only.
        aside = (also,) if self._steps <= wanted.train.steps else ()
        return Staged(
            joined, self._asked, start, problems=(self._question(shown, hint),), aside=aside
        )

    def validation_errors(self, config: RunConfig) -> Iterator[str]:
        """Yield the errors in a resumed run's training stages that --new-stage cannot override."""
        yield from self._changed_data(config)
        if not self._found.checkpoints:
            return
        checkpoint, train = self._found.checkpoints[0], config.train
        manifest = checkpoint.manifest
        if manifest.position is not None and resizes(self._trained.train, train):
            yield f"The job cannot resume: {DEFERRED}. Restore their old values. {KEEP_WEIGHTS}"
        if manifest.job != config.job and self._found.earlier is None:
            # A branch of another job's run would remove the checkpoints that it resumes from.
            step = self._differs(config, range(train.steps))
            if step is not None:
                lines = change_lines(self._trained, config, step, self._left_out)
                head = (
                    f"checkpoint.location: {checkpoint.folder} belongs to job {manifest.job}, "
                    "which has different settings. To branch from it, copy the checkpoint to "
                    f"another location, and set job to {manifest.job}. These settings differ:"
                )
                yield "\n  ".join([head, *lines])

    def _changed_data(self, config: RunConfig) -> Iterator[str]:
        """Yield an error for each dataset whose files have changed since the run trained on it.

        Raises ValueError if a dataset that the run has trained on is missing.
        """
        named, first = paths_of(self._wanted), paths_of(config, 1)
        for path in paths_of(config, self._start):
            if path in first and path in named:
                continue  # `resume` compares the fingerprint of the first stage.
            try:
                now = fingerprints(as_trained(config, self._run_dir), [path])[path]
            except ValueError as error:
                if path in named:
                    raise
                raise ValueError(
                    f"The run's earlier steps trained on {path}, and a rollback would need it. "
                    "Restore it, or list all of the run's stages in the job with their new paths. "
                    f"{error}"
                ) from None
            if self._record.sources.get(path, now) != now and path not in first:
                yield (
                    f"{path} has changed since the run trained on it. Restore its files, and put "
                    "new data at another path."
                )

    def _differs(self, config: RunConfig, steps: range) -> int | None:
        return first_difference(self._trained, config, steps, self._left_out)

    def _accepted(self, result: Staged, is_confirmed: bool) -> Staged:
        """Accept new settings that leave the completed steps unchanged, and return the job.

        The user must confirm them only if they would undo a change that `everstep update` has
        scheduled for future steps.
        """
        step, left_out = max(self._since, self._start), self._left_out
        recorded, kept = (
            {*change_lines(self._asked_before, job, step, left_out)}
            for job in (self._trained, result.config)
        )
        lines = change_lines(self._trained, result.config, self._start, left_out)
        if recorded <= kept or not lines:
            return result
        shown = [f"  {line}" for line in lines]
        if is_confirmed:
            return replace(
                result, notes=("The job replaces these changes of an earlier update:", *shown)
            )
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
        note = f"The run keeps its recorded stages. The last change began at step {self._since}."
        lines = change_lines(self._wanted, config, max(self._since, self._start), self._left_out)
        if lines:
            note += " The run differs from this command in these settings:"
        return Staged(config, self._asked, self._since, notes=(note, *(f"  {e}" for e in lines)))

    def _stages_in_the_past(self) -> Iterator[str]:
        """Yield an error for each training stage added at a past step, or edited after it ended."""
        before, train, start = self._asked_before.train, self._wanted.train, self._start
        known = {
            stage.first_step for job in (before, self._trained.train) for stage in stages_of(job)
        }
        for stage, end in list(with_ends(train))[1:]:
            first, is_new = stage.first_step, stage.first_step not in known
            is_edited = train.stages[stage.number - 1] not in before.stages
            if not (is_edited and first < start and (is_new or end <= start)):
                continue
            if self._differs(self._wanted, range(first, min(end, start))) is not None:
                remedy = (
                    f"Set its from_step to {self._steps} or more" if is_new else "Restore the stage"
                )
                yield (
                    f"train.stages, stage {stage.number}: The stage begins at step {first}, which "
                    f"is in the past, and the run has trained {counted(self._steps, 'step')} with "
                    f"other settings. {remedy}, or roll back to an earlier checkpoint with "
                    "--from-step."
                )

    def _question(self, shown: list[str], hint: list[str]) -> str:
        found, start = self._found, self._start
        where = self._run_dir if found.earlier else found.checkpoints[0].location
        how = f"The change can begin a new stage at step {start}, which keeps the optimizer's state"
        if not start:
            how = "The run has no checkpoint, so it would start over with the new settings"
        text = [
            f"The run in {where} has trained {counted(self._steps, 'step')} with other settings. "
            f"{how}:",
            *shown,
            f"To confirm that, add {self._option}.",
            *hint,
        ]
        return "\n".join([*text, KEEP_WEIGHTS] if start else text)

    def _schedule_hint(self) -> Iterator[str]:
        """Yield advice to set train.decay_steps if only the LR schedule's length has changed.

        That length defaults to train.steps, so changing the number of steps changes the schedule.
        """
        length = self._trained.train.schedule_steps
        as_before = with_staged(self._wanted, {"train.decay_steps": length})
        if self._differs(as_before, range(self._steps)) is None:
            is_wsd = self._wanted.train.lr_decay_style == "WSD"
            yield f"To keep the schedule as it was instead, set train.decay_steps to {length}" + (
                ". To decay later, roll back with --from-step." if is_wsd else "."
            )
