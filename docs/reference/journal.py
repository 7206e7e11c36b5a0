"""The page of journal events, from the docstrings of their structs."""

import inspect
from collections.abc import Iterator

import msgspec
from msgspec import inspect as types

from docs.reference.text import attribute_docstrings, blocks, prose, table
from everstep.elastic.protocol.journal.encoding import EVENTS, SUBJECTS

INTRODUCTION = """
# Journal events

The journal is the file `journal.jsonl` in the [run directory](run-directory.md). It records what
happened to a job, with one JSON object on each line. Every entry begins with `at`, its time in
seconds since the epoch, and `event`, one of the names on this page.

Steps are numbered from 0, so step 99 is Megatron's iteration 100. A GPU is named like `node1/2`,
and a worker like `node1/2#3`, where the last number tells the processes on that GPU apart. A
generation is a period in which the job trains with one set of workers and one plan. The
[page on failures](failures.md#terms) explains the other terms.

An optional field is absent where it does not apply, or if an older version wrote the entry. Later
versions may add events and fields, so a program that reads the journal should ignore those that it
does not know.
"""
_TYPE_NAMES: dict[type[types.Type], str] = {
    types.StrType: "string",
    types.EnumType: "string",
    types.LiteralType: "string",
    types.IntType: "integer",
    types.FloatType: "number",
    types.BoolType: "boolean",
    types.NoneType: "null",
    types.ListType: "list",
    types.TupleType: "list",
    types.VarTupleType: "list",
    types.DictType: "object",
    types.StructType: "object",
}


def page() -> str:
    """Return the Markdown of journal.md."""
    parts = [INTRODUCTION]
    for module in SUBJECTS:
        subject = (module.__doc__ or "").removeprefix("Journal entries about ").removesuffix(".")
        parts.append(f"## {subject[0].upper()}{subject[1:]}")
        for event, kind in EVENTS.items():
            description = prose(inspect.getdoc(kind) or "")
            if kind.__module__ == module.__name__:
                parts += [f"### `{event}`", description, _fields(kind)]
    return blocks(*parts)


def _fields(kind: type[msgspec.Struct]) -> str:
    """Return the table of an event's fields."""
    rows = [(name, shown, prose(text)) for name, shown, text in _rows(kind)]
    return table(["Field", "Type", "Description"], rows) if rows else ""


def _rows(kind: type[msgspec.Struct], prefix: str = "") -> Iterator[tuple[str, str, str]]:
    """Yield a row for each field of a struct, and for the fields of the structs nested in it."""
    docstrings, info = attribute_docstrings(kind), types.type_info(kind)
    assert isinstance(info, types.StructType)
    for field in info.fields:
        if field.name == "at":
            continue
        name = prefix + field.encode_name
        choices = field.type.types if isinstance(field.type, types.UnionType) else (field.type,)
        shown = " or ".join(_TYPE_NAMES[type(choice)] for choice in choices)
        is_optional = not field.required and field.default in (msgspec.UNSET, msgspec.NODEFAULT)
        yield f"`{name}`", shown + ", optional" * is_optional, docstrings[field.name]
        match field.type:
            case types.StructType(cls=nested):
                yield from _rows(nested, f"{name}.")
            case types.ListType(item_type=types.StructType(cls=nested)):
                yield from _rows(nested, f"{name}[].")
            case types.DictType(value_type=types.StructType(cls=nested)):
                yield from _rows(nested, f"{name}.*.")
