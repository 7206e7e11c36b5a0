"""The base class of all journal entries."""

from typing import Any, ClassVar, Final, TypeAlias

import msgspec

FORMAT: Final = 1
"""The version of the journal's format that is written, and the newest one that can be read."""
EntryId: TypeAlias = tuple[Any, ...]
"""The identity of a journal entry: its event's name, followed by the values of its identifying
fields."""


class JournalEntry(msgspec.Struct, frozen=True, kw_only=True, gc=False, tag_field="event"):
    """One line of journal.jsonl. Each kind of event is a subclass, whose tag is the event's name.

    Fields are written in the order of their definition, and a field that is UNSET is left out. A
    field that is added to a released event needs a default, because older journals lack it.
    """

    identified_by: ClassVar[tuple[str, ...]] = ()
    """The fields that tell two journal entries of this event apart, if each is written only once.
    """

    at: float = 0.0
    """The time of the entry by the job's clock, in seconds since the epoch."""

    @property
    def event(self) -> str:
        """The name of the event in the journal."""
        return str(self.__struct_config__.tag)

    @property
    def identity(self) -> EntryId | None:
        """The key of a journal entry that is written only once, or None if it may repeat."""
        names = self.identified_by
        return (self.event, *[getattr(self, name) for name in names]) if names else None


class UnknownEntry(JournalEntry, frozen=True, kw_only=True, tag="unknown"):
    """A journal entry whose event this version does not know. It is read, but never written."""

    name: str
    """The name of the event in the journal."""
