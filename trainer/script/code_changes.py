"""The delta between two copies of the user's code, which `everstep update` sends to workers."""

from __future__ import annotations

import zlib

import msgspec
from msgspec.structs import replace

from everstep.trainer.script.code_archive import CodeSnapshot


class _Changes(msgspec.Struct, frozen=True):
    """A delta between two code snapshots. `new` has only the files that are new or changed."""

    new: CodeSnapshot
    removed: tuple[str, ...]


def encoded_changes(old: CodeSnapshot, new: CodeSnapshot) -> bytes:
    """Encode the delta from `old` to `new` for `with_changes`. It is empty if nothing changed."""
    paths = changed_paths(old, new)
    if not paths and (old.entry, old.start) == (new.entry, new.start):
        return b""
    files = {path: new.files[path] for path in paths if path in new.files}
    # The stamps of a large checkout would count against etcd's size limit for the changes.
    changed = replace(new.storable(), files=files, stamps={}, read=b"")
    changes = _Changes(changed, tuple(sorted(paths - files.keys())))
    return zlib.compress(msgspec.msgpack.encode(changes))


def with_changes(old: CodeSnapshot, encoded: bytes) -> CodeSnapshot:
    """Apply a delta from `encoded_changes` to `old`, and return the new snapshot."""
    if not encoded:
        return old
    changes = msgspec.msgpack.decode(zlib.decompress(encoded), type=_Changes)
    kept = {path: old.files[path] for path in old.files.keys() - changes.removed}
    return replace(changes.new, files=kept | changes.new.files).with_values_of(old.imports)


def changed_paths(old: CodeSnapshot, new: CodeSnapshot) -> set[str]:
    """Return the paths of the files changed, added or removed between two code snapshots."""
    return {path for path in old.files | new.files if old.files.get(path) != new.files.get(path)}


def changed_imports(old: CodeSnapshot, new: CodeSnapshot) -> list[str]:
    """Return the names of the imported files that differ between two code snapshots."""
    before = _imported(old)
    now = _imported(new)
    return [name for name in now | before if before.get(name) != now.get(name)]


def _imported(snapshot: CodeSnapshot) -> dict[str, bytes]:
    return {name: snapshot.files[path] for name, path in snapshot.imported.items()}
