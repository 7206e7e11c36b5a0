"""Gives a script that is being read a copy-on-write view of the file system.

The script sees its own changes, and nobody else does. Undoing real changes would not be safe, since
all nodes read the script at once, and an update is checked while the job trains.
"""

from __future__ import annotations

import errno
import os
import re
import shutil
import sys
import tempfile
import traceback
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from stat import S_ISDIR
from typing import Any, Final
from uuid import uuid4

from everstep.trainer.inspection import read_only_programs
from everstep.trainer.script.file_view import FileView, Plain

MAX_BYTES: Final = 2**30
"""The limit of the private files, which share the temporary directory with the whole node."""
LOOKS_AT: Final = "everstep.looks_at"
"""The audit event for a path that is read or tested. Python has none for the tests."""
_MAX_COPIED_BYTES: Final = MAX_BYTES // 4
_MAX_LINKS: Final = 40
_KEEPS_A_CACHE: Final = re.compile(
    r"(huggingface_hub|modelscope|datasets\.(load|builder)|transformers\.dynamic_module_utils"
    r"|tiktoken|triton|flashinfer|torch\.(_inductor|_dynamo|hub|utils\.cpp_extension))\b"
)
"""The modules whose downloads and builds are loaded by native code, and serve the ranks too."""
_MAY_MISS_A_FILE: Final = re.compile("CalledProcessError|unable to open|os error 2")
"""The errors of programs and native code that do not name the file."""


@dataclass
class PrivateFiles(FileView):
    """The view, whose files are in `folder`. With `creates_for_real`, only old files are spared."""

    folder: Path
    creates_for_real: bool = False
    created: list[Path] = field(default_factory=list)
    """The new files and directories, without those inside them."""
    _places: dict[Path, Path] = field(default_factory=dict)
    """Where each changed path really is. There is nothing at the place of a deleted one."""
    _own: set[Path] = field(default_factory=set)
    """The real paths outside `folder` that the script has made, and may change."""
    _working_directory: Path = field(default_factory=Path.cwd)
    _commands: list[str] = field(default_factory=list)

    def install(self) -> None:
        """Put this process and its forks into the view, for good."""
        if not self.creates_for_real:
            read_only_programs.install(self.folder, _is_for_a_cache)
        super().install()
        for name in "chdir", "fchdir":
            self.intercept(os, name, self._enter)
        self.intercept(os, "getcwd", lambda _: str(self._working_directory))
        self.intercept(shutil, "rmtree", self._remove_tree)
        sys.addaudithook(self._audit)

    def size(self) -> int:
        """Return the bytes of the private files. Call this from outside the view."""
        total = 0
        for folder, _, names in os.walk(self.folder):
            with suppress(OSError):
                total += sum(Path(folder, name).lstat().st_blocks * 512 for name in names)
        return total

    def discard(self) -> None:
        """Remove the private and the temporary files. Call this from outside the view."""
        for path in *map(Path.readlink, self.folder.glob("*.temporary")), self.folder:
            shutil.rmtree(path, ignore_errors=True)
            with suppress(OSError):
                path.unlink()

    def may_have_caused(self, error: str) -> bool:
        """Return whether a script may have failed because only Python sees its new files."""
        if error and read_only_programs.has_any_failed():
            return True
        if not (error and self.created):
            return False
        words = {*re.split(r"""[\s/'":,=>;]""", " ".join([error, *self._commands]))}
        is_named = any(path.name in words or path.stem in words for path in self.created)
        return is_named or bool(_MAY_MISS_A_FILE.search(error))

    def _audit(self, event: str, details: tuple[Any, ...]) -> None:
        if event in ("subprocess.Popen", "os.system"):
            self._commands.append(repr(details[:3]))
        # Temporary files stay real, since they are often meant for native code.
        if event in ("tempfile.mkstemp", "tempfile.mkdtemp"):
            path = Path(os.fsdecode(details[0]))
            if str(path.parent) in (tempfile.tempdir, "/dev/shm") and not os.path.lexists(path):
                self._own.add(path.resolve())
                self._new_place().with_suffix(".temporary").symlink_to(path)

    def _resolve(self, path: Any, folder: int | None = None, *, follows: bool = True) -> Path:
        """Return an absolute path without links, as the script sees it."""
        start = self._working_directory if folder is None else f"/proc/self/fd/{folder}"
        left = [*Path(start, os.fsdecode(path)).parts]
        found = Path("/")
        links = 0
        while left:
            part = left.pop(0)
            found = found.parent if part == ".." else found / part
            # Such a link may lead to a pipe or a deleted file, which has no path.
            is_descriptor = not left and found.parts[1:2] == ("proc",)
            may_follow = (left or follows) and links < _MAX_LINKS and not is_descriptor
            if may_follow and os.path.islink(place := self._place(found)):  # noqa: PTH114
                left = [*place.readlink().parts, *left]
                found = found.parent
                links = links + 1
        return found

    def _place(self, seen: Path) -> Path:
        for above in seen, *seen.parents:
            if above in self._places:
                return self._places[above] / seen.relative_to(above)
        return seen

    def for_reading(self, path: Any, folder: int | None = None, *, follows: bool = True) -> Any:
        sys.audit(LOOKS_AT, path)
        if not (self._places and path and isinstance(path, str | bytes | os.PathLike)):
            return path
        # Resolving is slow, and `inspect` looks at thousands of installed files.
        name = os.fsdecode(path)
        if "-packages/" in name and not any("-packages/" in str(it) for it in self._places):
            return path
        return str(self._place(self._resolve(path, folder, follows=follows)))

    def for_writing(
        self, path: Any, folder: int | None = None, *, follows: bool = True, keeps: bool = True
    ) -> Any:
        seen = self._resolve(path, folder, follows=follows)
        if self._place(seen).is_dir() and not self._may_change(seen):
            return None
        return str(self._writable(seen, keeps_content=keeps))

    def _new_place(self) -> Path:
        return self.folder / uuid4().hex

    def _may_change(self, seen: Path) -> bool:
        place = self._place(seen)
        if place.is_relative_to("/proc") or {self.folder, *self._own} & {place, *place.parents}:
            return True
        return _is_for_a_cache()

    def _writable(self, seen: Path, *, keeps_content: bool = True) -> Path:
        """Return the place at which the script may write or create `seen`."""
        place = self._place(seen)
        if self._may_change(seen):
            return place
        if not os.path.lexists(place):
            _check_writable(place.parent)
            self.created.append(seen)
            if self.creates_for_real:
                self._own.add(place)
            else:
                self._places[seen] = self._new_place()
        elif place.is_file():
            self._places[seen] = copy = self._new_place()
            size = place.stat().st_size if keeps_content else 0
            if 0 < size < _MAX_COPIED_BYTES:
                shutil.copy(place, copy)
            else:
                # A file this large is usually a log, to which the script only appends.
                copy.touch()
                os.truncate(copy, size)
        return self._place(seen)

    def _open(self, plain: Plain, path: Any, flags: int, *args: Any, **kwargs: Any) -> Any:
        if flags & os.O_EXCL and flags & os.O_CREAT:
            return self._create(plain, path, flags, *args, **kwargs)
        return super()._open(plain, path, flags, *args, **kwargs)

    def _for_database(self, path: str, *, is_read_only: bool) -> Any:
        seen = self._resolve(path)
        old = self._place(seen)
        # A database that is too large to copy is usually a data set, which must stay readable.
        is_large = old.exists() and old.stat().st_size >= _MAX_COPIED_BYTES
        place = old if is_large or is_read_only else self._writable(seen)
        for suffix in ("-wal", "-journal") if place != old else ():
            with suppress(FileNotFoundError):
                shutil.copy(f"{old}{suffix}", f"{place}{suffix}")
        return place

    def _create(self, plain: Plain, path: Any, *args: Any, **kwargs: Any) -> Any:
        seen = self._resolve(path, kwargs.pop("dir_fd", None), follows=False)
        if os.path.lexists(self._place(seen)):
            raise _error(errno.EEXIST, path)
        return plain(self._writable(seen), *args, **kwargs)

    def _link(self, plain: Plain, source: Any, path: Any, *_: Any, **kwargs: Any) -> None:
        if plain.__name__ == "link":
            # Writing to a hard link would change the real file.
            plain = os.symlink
            source = self._place(self._resolve(source, kwargs.get("src_dir_fd")))
        folder = kwargs.get("dir_fd", kwargs.get("dst_dir_fd"))
        self._create(partial(plain, source), path, dir_fd=folder)

    def _remove(self, plain: Plain, path: Any, *, dir_fd: int | None = None) -> None:
        seen = self._resolve(path, dir_fd, follows=False)
        if plain.__name__ == "rmdir":
            if self._entries(seen):
                raise _error(errno.ENOTEMPTY, path)
            self._delete(seen, shutil.rmtree)
        elif S_ISDIR(self._place(seen).lstat().st_mode):
            raise _error(errno.EISDIR, path)
        else:
            self._delete(seen, plain)

    def _remove_tree(self, plain: Plain, path: Any, *args: Any, **kwargs: Any) -> None:
        seen = self._resolve(path, kwargs.pop("dir_fd", None), follows=False)
        if (place := self._place(seen)).is_dir() and not place.is_symlink():
            self._delete(seen, lambda it: plain(it, *args, **kwargs))
        else:
            # This raises, ignores or reports an error, whichever the caller wants.
            plain(self._new_place(), *args, **kwargs)

    def _delete(self, seen: Path, delete: Plain) -> None:
        if self._may_change(seen):
            delete(self._place(seen))
        else:
            self._places[seen] = self._new_place()
        self._take_places_in(seen)

    def _take_places_in(self, seen: Path) -> dict[Path, Path]:
        inside = [path for path in [*self._places] if seen in path.parents]
        return {path.relative_to(seen): self._places.pop(path) for path in inside}

    def _rename(self, plain: Plain, source: Any, target: Any, **kwargs: Any) -> None:
        old = self._resolve(source, kwargs.get("src_dir_fd"), follows=False)
        new = self._resolve(target, kwargs.get("dst_dir_fd"), follows=False)
        (place := self._place(old)).lstat()
        if not os.path.lexists(self._place(new)):
            self._writable(new)
        is_real = place == old and self._place(new) == new
        if is_real and self._may_change(old) and self._may_change(new):
            plain(old, new)
        else:
            self._places[old] = self._new_place()
            self._places[new] = place
        inside = self._take_places_in(old)
        self._take_places_in(new)
        self._places.update({new / path: at for path, at in inside.items()})

    def _entries(self, seen: Path) -> dict[str, Path]:
        changed = {path.name: at for path, at in [*self._places.items()] if path.parent == seen}
        kept = {at.name: at for at in self._place(seen).iterdir() if at.name not in changed}
        return kept | {name: at for name, at in changed.items() if os.path.lexists(at)}

    def _names_in(self, path: Any) -> list[str] | None:
        return [*self._entries(self._resolve(path))] if self._places else None

    def _enter(self, _: Plain, path: Any) -> None:
        seen = self._resolve("-", path).parent if isinstance(path, int) else self._resolve(path)
        os.chdir(self._place(seen))
        self._working_directory = seen


def _is_for_a_cache() -> bool:
    frames = traceback.walk_stack(sys._getframe())
    return any(_KEEPS_A_CACHE.match(str(it.f_globals.get("__name__"))) for it, _ in frames)


def _check_writable(folder: Path) -> None:
    """Fail as the kernel would, since a script may then choose another directory."""
    if not S_ISDIR(folder.stat().st_mode):
        raise _error(errno.ENOTDIR, folder)
    if not os.access(folder, os.W_OK):
        raise _error(errno.EACCES, folder)


def _error(number: int, path: Any) -> OSError:
    return OSError(number, os.strerror(number), path)
