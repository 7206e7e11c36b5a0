"""Renaming a class or a field must not change what processes send to each other or store.

`encodings.txt` lists the tags, keys and enum values of every message and stored record, and leaves
out the names that exist only in Python. EVERSTEP_REWRITE=1 rewrites that file. Keep the result only
if older versions can still read it, or if `PROTOCOL` or the record's format number rises.

`RECORDS` outlive a job, so raising `PROTOCOL` is never enough for them. That includes `StepDone`,
which is a message too.
"""

import os
from pathlib import Path

from msgspec import inspect

from everstep.elastic.allocation.node_membership import NodeInfo, NodeMembership
from everstep.elastic.protocol.messages import AgentMessage, StepDone, StoreMessage, WorkerMessage
from everstep.elastic.snapshots import channel
from everstep.trainer.features.snapshots.shards.snapshot_layout import Entry, Index
from everstep.trainer.script.code_archive import CodeSnapshot
from everstep.trainer.tools.data.record import SetRecord

PINNED = Path(__file__).with_name("encodings.txt")
RECORDS = {
    "node info": NodeInfo,
    "roll.json": NodeMembership,
    "data set record": SetRecord,
    "code snapshot": CodeSnapshot,
    "snapshot index": Index,
    "snapshot entry": Entry,
    "step in a snapshot": StepDone,
}


def encoding(kind):
    """Return the encoded form of a type of `msgspec.inspect`, as text."""
    if isinstance(kind, inspect.UnionType):
        return "|".join(sorted(map(nested, kind.types)))
    if isinstance(kind, inspect.EnumType):
        return "<" + " ".join(str(member.value) for member in kind.cls) + ">"
    if isinstance(kind, inspect.NamedTupleType) or getattr(kind, "array_like", False):
        return "[" + ", ".join(nested(field.type) for field in kind.fields) + "]"
    if hasattr(kind, "fields"):
        return "{" + ", ".join(f"{f.encode_name}: {nested(f.type)}" for f in kind.fields) + "}"
    if isinstance(kind, inspect.TupleType):
        return "[" + ", ".join(map(nested, kind.item_types)) + "]"
    if isinstance(kind, inspect.CollectionType):
        return f"[{nested(kind.item_type)} ...]"
    if isinstance(kind, inspect.DictType):
        return f"{{{nested(kind.key_type)}: {nested(kind.value_type)} ...}}"
    return type(kind).__name__.removesuffix("Type").lower()


def nested(kind):
    """Tagged types have lines of their own."""
    return getattr(kind, "tag", None) or encoding(kind)


def test_messages_and_stored_records_keep_their_encodings():
    unions = inspect.multi_type_info([StoreMessage, WorkerMessage, AgentMessage])
    messages = [message for union in unions for message in union.types]
    snapshot_messages = inspect.multi_type_info(channel.Message.__subclasses__())
    lines = {
        *(f"message {message.tag}: {encoding(message)}" for message in messages),
        *(f"snapshot message {message.tag}: {encoding(message)}" for message in snapshot_messages),
        *(f"{name}: {encoding(inspect.type_info(kind))}" for name, kind in RECORDS.items()),
    }
    if os.environ.get("EVERSTEP_REWRITE") == "1":
        PINNED.write_text("".join(f"{line}\n" for line in sorted(lines)))
    assert sorted(lines) == PINNED.read_text().splitlines()
