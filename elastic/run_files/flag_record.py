"""A run's record of its flags: each change with its first iteration, read from the journal. Pure.

The flags with which a run trains are those of its launch, overridden by its *update*. That sums up
all that `everstep update` has changed so far, and is a mapping as the journal has it: the `id`, the
`settings` by dotted name, and the launch's values that these have `replaced`.

The journal has only the settings that have changed, so the rest come from `config`, which is the
content of config.yaml.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import groupby
from typing import Any, Final

import msgspec

from everstep.elastic.config.command_line import differences, with_changes
from everstep.elastic.config.earlier_names import with_present_names
from everstep.elastic.config.log_names import is_log_name, train_alike
from everstep.elastic.planning.protection import has_hooks
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.job import RestartEntry
from everstep.elastic.protocol.journal.recovery import PlanEntry, ResumedEntry
from everstep.elastic.protocol.journal.requests import (
    SettingsChangedEntry,
    UpdateAppliedEntry,
    UpdateCheckedEntry,
)
from everstep.elastic.protocol.journal.training import RollbackEntry
from everstep.elastic.run_files.redaction import secrets_of_command, without_secrets

ARGUMENTS: Final = "script.arguments"
CODE_OF: Final = "the code of "
"""How the line about an edited file begins, among the changes of an update."""


class FlagChange(msgspec.Struct, frozen=True):
    """What differs from `iteration` on, with a line for each flag and each updated file."""

    iteration: int
    changes: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class _Change:
    """The settings `before` and `after` a change, whose first step is `step`."""

    step: int
    before: Mapping[str, Any]
    after: Mapping[str, Any]
    is_update: bool = False
    earlier_update: Mapping[str, Any] | None = None
    code: tuple[str, ...] = ()


@dataclass(slots=True)
class FlagRecord:
    """The changes of a run's flags, by updates and by launches that have trained."""

    update: Mapping[str, Any] | None = None
    operating: Mapping[str, Any] = field(default_factory=dict)
    """The operating settings that updates override in the latest launch."""
    _changes: list[_Change] = field(default_factory=list)
    _first: dict[str, Any] = field(default_factory=dict)
    """The first launch's value of each setting that a later launch has changed."""
    _launch: Mapping[str, Any] = field(default_factory=dict)
    """The latest values of these."""
    _trained: Mapping[str, Any] | None = None
    _has_hooks: bool = True
    _in_use: Mapping[str, Any] | None = None
    """What the latest launch has kept of the update. That is final only once it has trained."""
    _plan: tuple[int, int] = (0, 0)
    """The generation and the first step of the latest plan with hooks."""
    _checked_code: tuple[str, ...] = ()

    @property
    def updated(self) -> Mapping[str, Any]:
        """The settings that the update overrides in the latest launch, by their dotted names."""
        return self._in_use["settings"] if self._in_use else {}

    def add(self, entry: JournalEntry) -> None:
        """Take in the journal's next entry."""
        match entry:
            case RestartEntry():
                self._restart(entry)
            case PlanEntry() if self._has_hooks:
                self._plan = entry.generation, entry.resume_step
            case ResumedEntry() if entry.generation == self._plan[0]:
                self._train_from(self._plan[1])
            case RollbackEntry():
                self._go_back(entry.resume_step)
            case UpdateCheckedEntry():
                self._checked_code = tuple(it for it in entry.changes if it.startswith(CODE_OF))
            case UpdateAppliedEntry():
                self._apply(entry)
            case SettingsChangedEntry():
                self.operating = entry.operating

    def _restart(self, entry: RestartEntry) -> None:
        self._has_hooks = has_hooks(entry)
        self.operating = entry.operating or {}
        self._checked_code = ()
        for name, (old, new) in (entry.changed or {}).items():
            self._first.setdefault(name, old)
            # The other settings of a launch without hooks are placeholders.
            if self._has_hooks or name.startswith("script."):
                self._launch = {**self._launch, name: new}
        if self._has_hooks:
            self._in_use = self._completed(entry.update) if entry.update else None

    def _apply(self, entry: UpdateAppliedEntry) -> None:
        self._first = {**entry.replaced, **self._first}
        self._train_from(entry.step)
        before = self._now
        earlier = self.update
        self.update = self._in_use = self._completed(
            {"id": entry.id, "settings": entry.settings, "replaced": entry.replaced}
        )
        self._trained = after = self._now
        self._changes.append(_Change(entry.step, before, after, True, earlier, self._checked_code))
        self._checked_code = ()

    def _completed(self, update: Mapping[str, Any]) -> Mapping[str, Any]:
        """Add what the launches tell of the replaced values, which older releases did not store."""
        known = {name: self._launch[name] for name in update["settings"] if name in self._launch}
        replaced = with_present_names({**known, **update.get("replaced", {})})
        return {**update, "settings": with_present_names(update["settings"]), "replaced": replaced}

    @property
    def _now(self) -> Mapping[str, Any]:
        return {**self._launch, **self.updated}

    def _train_from(self, step: int) -> None:
        self._go_back(step)
        self.update = self._in_use
        before = self._trained
        self._trained = after = self._now
        if before is None or (step == 0 and self.update is None):
            # Nothing is left of what the run has trained with other flags.
            self._changes = []
        elif not train_alike(self._arguments(before, {}), self._arguments(after, {})):
            self._changes.append(_Change(step, before, after))

    def _go_back(self, step: int) -> None:
        """Later changes stay in effect, and so now begin with this step."""
        self._changes = [it if it.step <= step else replace(it, step=step) for it in self._changes]

    def _arguments(self, settings: Mapping[str, Any], config: Mapping[str, Any]) -> Sequence[str]:
        arguments: Sequence[str] = {**dotted(config), **self._first, **settings}.get(ARGUMENTS, ())
        return arguments

    def changes(self, config: Mapping[str, Any]) -> Iterator[FlagChange]:
        """Yield the changes, oldest first. Those that begin with the same iteration are summed."""
        for step, group in groupby(self._changes, lambda change: change.step):
            changes = list(group)
            before = self._arguments(changes[0].before, config)
            after = self._arguments(changes[-1].after, config)
            if lines := (*changed_flags(before, after), *_code_in(changes)):
                yield FlagChange(step + 1, lines)

    def update_before(self, step: int) -> Mapping[str, Any] | None:
        """Return the run's update as it was before all those that begin with `step` or later."""
        later = self._updates_from(step)
        return later[0].earlier_update if later else self.update

    def code_since(self, step: int) -> tuple[str, ...]:
        """Return a line for each file that an update has changed, from `step` on."""
        return _code_in(self._updates_from(step))

    def _updates_from(self, step: int) -> list[_Change]:
        return [change for change in self._changes if change.is_update and change.step >= step]

    def kept(
        self, update: Mapping[str, Any] | None, config: Mapping[str, Any], launch: Mapping[str, Any]
    ) -> dict[str, Any]:
        """Return the settings that an `update` overrides in a launch with the settings `launch`.

        Each flag and setting that the user has edited since the update keeps the user's value.
        """
        if update is None:
            return {}
        now = dotted(launch)
        before = {**now, **dotted(config), **self._first, **update["replaced"]}
        settings = {}
        for name, value in update["settings"].items():
            if name == ARGUMENTS:
                settings[name] = with_changes(now[name], before[name], value)
            elif name in now and now[name] == before[name]:
                settings[name] = value
        return {name: value for name, value in settings.items() if value != now[name]}


def operating_in(entries: Iterable[JournalEntry]) -> Mapping[str, Any]:
    """Return the operating settings that updates override at the end of a journal."""
    record = FlagRecord()
    for entry in entries:
        record.add(entry)
    return record.operating


def dotted(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings in a job's sections by their dotted names."""
    sections = {name: it for name, it in config.items() if isinstance(it, Mapping)}
    if isinstance(reasons := sections.get("megatron", {}).get("why_not"), Mapping):
        # An update changes each reason on its own.
        sections["megatron.why_not"] = reasons
    return {f"{name}.{key}": value for name, it in sections.items() for key, value in it.items()}


def changed_flags(
    before: Sequence[str], after: Sequence[str], *, with_logs: bool = False
) -> tuple[str, ...]:
    """Return a line without secrets for each flag that differs, by default not for log names."""
    secrets = secrets_of_command(before) | secrets_of_command(after)
    # The lines are quoted for a shell.
    secrets |= {secret.replace("'", "'\"'\"'") for secret in secrets}
    changes = (it for it in differences(before, after) if with_logs or not is_log_name(it.name))
    return without_secrets(tuple(map(str, changes)), secrets)


def _code_in(changes: Sequence[_Change]) -> tuple[str, ...]:
    return tuple(dict.fromkeys(line for change in changes for line in change.code))
