"""The job's operating settings, which `everstep update` changes without a pause. It is pure.

The store has the sum of all changes, from which the agents and a new leader take them. Each plan
has it too, so that its ranks start alike. Ranks that already train agree on it in a vote.
"""

from __future__ import annotations

import json
from dataclasses import replace

from everstep.elastic.config.base import Settings
from everstep.elastic.config.operating import adopt, of_section, validated
from everstep.elastic.controller.base.events import Effect, Send
from everstep.elastic.planning.shape.job_shape import JobShape
from everstep.elastic.protocol.journal.journaled import Journaled
from everstep.elastic.protocol.journal.requests import SettingsChangedEntry, UpdateRefusedEntry
from everstep.elastic.protocol.updates import SettingsChanged, SettingsRequested


class Operating:
    """The `changed` settings, which this writes into the controller's own `sections`."""

    def __init__(self, current: SettingsChanged, **sections: Settings) -> None:
        self.changed = current
        self._sections = sections
        self._refused: set[str] = set()
        adopt(current.values, **sections)

    def shaped(self, shape: JobShape) -> JobShape:
        """Return `shape` with the changes that the planner needs."""
        if not (cluster := of_section("cluster", self.changed.values)):
            return shape
        seconds = cluster.pop("return_timeout_seconds", shape.return_seconds)
        return replace(shape, rules=replace(shape.rules, **cluster), return_seconds=seconds)

    def record_request(self, request: SettingsRequested) -> list[Effect]:
        """Apply or refuse a request, unless that has been done."""
        if request.id in self.changed.requests or request.id in self._refused:
            return []
        try:
            if request.problem:
                raise ValueError(request.problem)
            asked = validated(request.values, **self._sections)
        except ValueError as error:
            self._refused.add(request.id)
            return [UpdateRefusedEntry(id=request.id, reason=str(error))]
        settings = json.dumps(self.changed.values | asked)
        self.changed = SettingsChanged(settings, (*self.changed.requests, request.id), tuple(asked))
        adopt(asked, **self._sections)
        return [Send(self.changed), self._entry()]

    def recall(self, journaled: Journaled, *, is_stored: bool) -> list[Effect]:
        """Publish what a launch has kept, or else return the entry that the journal may lack."""
        self._refused = {entry.id for entry in journaled.of(UpdateRefusedEntry)}
        if not is_stored:
            return [Send(self.changed)] if self.changed.values else []
        return [self._entry()] if self.changed.requests else []

    def _entry(self) -> SettingsChangedEntry:
        current = self.changed
        return SettingsChangedEntry(
            id=current.requests[-1], changed=current.newest, operating=current.values
        )
