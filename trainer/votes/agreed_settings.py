"""Has all ranks take up changed operating settings after the same step.

They judge each loss by themselves, and would wait for each other forever if their policies
differed. So a rank that has heard of a change puts it on its ballot, and all read it there.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import msgspec

from everstep.elastic.protocol.updates import SettingsChanged

_FLAG: Final = "settings "


class AgreedSettings:
    """One rank's view of the changes, beginning with those of its plan."""

    def __init__(self, of_plan: SettingsChanged) -> None:
        self._agreed = self._heard = of_plan

    def receive(self, changed: SettingsChanged) -> None:
        """Take a change from the agent. This runs in the connection's thread."""
        if changed.is_newer_than(self._heard):
            self._heard = changed

    def ballot(self) -> list[str]:
        """Return the flag with a change that the ranks have yet to agree on, if there is one."""
        heard = self._heard
        is_new = heard.is_newer_than(self._agreed)
        return [_FLAG + msgspec.json.encode(heard).decode()] if is_new else []

    def count(self, flags: Iterable[str]) -> SettingsChanged | None:
        """Return the newest change in a vote's result, unless it is known."""
        before = self._agreed
        for flag in flags:
            if flag.startswith(_FLAG):
                changed = msgspec.json.decode(flag.removeprefix(_FLAG), type=SettingsChanged)
                if changed.is_newer_than(self._agreed):
                    self._agreed = changed
        return None if self._agreed is before else self._agreed
