"""Notes what a script looks at while it is read, so that a resume can tell whether to read again.

Imports of installed packages probe files that differ from host to host, so of those only the
modules and the variables that they ask for by name count. A script that runs a program or opens a
connection by itself has inputs that nobody can check, and is read at every start.
"""

from __future__ import annotations

import os
import sys
import traceback
from collections.abc import Iterable, Iterator
from itertools import takewhile
from types import FrameType
from typing import Any, Final

from everstep.trainer.hooks.imports import is_library
from everstep.trainer.inspection.private_files import LOOKS_AT
from everstep.trainer.launch.reading.flags import Inputs
from everstep.trainer.launch.reading.last_read import ALL_VARIABLES, stamp_of
from everstep.trainer.script.code_archive import absolute, run_command

_LISTING: Final = ("os.listdir", "os.scandir")
_UNCHECKABLE: Final = {
    *("subprocess.Popen", "os.system", "os.posix_spawn", "os.fork"),
    *("socket.connect", "sqlite3.connect"),
}
_IN_BETWEEN: Final = {
    __name__,
    "everstep.trainer.inspection.private_files",
    "everstep.trainer.inspection.read_only_programs",
    "everstep.trainer.script.file_view",
}


class InputWatch:
    """Watches this process for good."""

    def __init__(self) -> None:
        self._inputs = Inputs(set(), {})
        self._is_checkable = True
        self._is_busy = False
        environment: Any = type(os.environ)
        get, list_names = environment.__getitem__, environment.__iter__
        # Whoever copies the environment looks up the very strings that it has got from a listing.
        listed: dict[str | bytes, str | bytes] = {}

        def look_up(variables: Any, name: str | bytes) -> Any:
            # Python has only one string for each letter.
            if listed.get(name) is not name or (len(name) == 1 and name.isalpha()):
                self._inputs.variables.add(os.fsdecode(name))
            return get(variables, name)

        def listing(variables: Any) -> Iterator[str | bytes]:
            if _is_scripts_doing():
                self._inputs.variables.add(ALL_VARIABLES)
            names = [*list_names(variables)]
            listed.update(zip(names, names, strict=True))
            return iter(names)

        environment.__getitem__, environment.__iter__ = look_up, listing
        sys.addaudithook(self._audit)

    def end(self, modules: Iterable[str]) -> Inputs | None:
        """Return the inputs with the files of these `modules`, unless some cannot be checked."""
        self._is_busy = True
        if not self._is_checkable:
            return None
        installed = (f"{it}/" for it in map(str, sys.path) if it.endswith("-packages"))
        stamps = {path: stamp_of(path) for path in (*map(absolute, modules), *installed)}
        return Inputs({*self._inputs.variables}, stamps | self._inputs.stamps)

    def _audit(self, event: str, details: tuple[Any, ...]) -> None:
        if self._is_busy:
            return
        if event in _UNCHECKABLE:
            # Megatron downloads tokenizers, for example, but its flags do not depend on that.
            is_own = _is_scripts_doing() and not any(is_library(_module_of(it)) for it in _frames())
            self._is_checkable &= not is_own
        elif (event == LOOKS_AT or event in _LISTING) and _is_scripts_doing():
            self._note(details[0], "/" if event in _LISTING else "")
        elif event == "exec" and (file := getattr(details[0], "co_filename", "")).endswith(".py"):
            # A script may run a file of settings without importing it.
            self._note(file, "")

    def _note(self, path: Any, end: str) -> None:
        if isinstance(path, int):
            return
        self._is_busy = True
        try:
            name = os.path.abspath(os.fsdecode(path or ".")) + end  # noqa: PTH100
            if name not in self._inputs.stamps:
                self._inputs.stamps[name] = stamp_of(name)
        finally:
            self._is_busy = False


def _is_scripts_doing() -> bool:
    """Return whether a call is neither everstep's, nor part of a library's or Python's import."""
    callers = (it for it in map(_module_of, _frames()) if not _is_in_between(it))
    if next(callers, "everstep.").startswith(("everstep.", "importlib.")):
        return False
    return not any(map(_imports_library, _frames()))


def _frames() -> Iterator[FrameType]:
    frames = (frame for frame, _ in traceback.walk_stack(sys._getframe()))
    return takewhile(lambda frame: frame.f_code is not run_command.__code__, frames)


def _module_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))


def _is_in_between(module: str) -> bool:
    is_standard = module.partition(".")[0] in sys.stdlib_module_names
    return module in _IN_BETWEEN or (is_standard and not module.startswith("importlib."))


def _imports_library(frame: FrameType) -> bool:
    module = _module_of(frame)
    is_installed = "-packages/" in frame.f_code.co_filename or is_library(module)
    return is_installed and frame.f_code.co_name == "<module>" and module != "__main__"
