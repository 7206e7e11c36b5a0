"""Tells from its source that a script cannot reach Megatron, so that it is never run to be read.

In doubt the script is read, and `hooks.tripwires` stops it if it trains by itself.
"""

from __future__ import annotations

import re
import sys
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Final

from everstep.trainer.script.code_archive import CodeSnapshot

_MAY_LEAD_THERE: Final = re.compile(
    rb"(?i:megatron)|everstep|sys\.path|\b(runpy|importlib|pkgutil|hydra|__import__|exec)\b"
    rb"|\bexec[lv]p?e?\b"
)
_IMPORTS_IT: Final = re.compile(rb"""(import |from |["'])(megatron|everstep)\b""")
_IMPORT: Final = re.compile(rb"(?:^|[;:])[ \t]*(?:from +(\w+)\S* +import|import +([\w., ]+))", re.M)
_RUNS_MEGATRON_LM: Final = re.compile(rb"megatron\.training|\brunpy\b")
_EXECS: Final = re.compile(rb"\bexec[lv]p?e?\(")
_UNRELATED: Final = sys.stdlib_module_names | {"torch", "numpy"}


def may_use_megatron(code: CodeSnapshot) -> bool:
    """Return whether the script of `code` may call Megatron."""
    own = _own_files(code)
    source = b"\n".join(code.files[path] for path in own.values())
    if _MAY_LEAD_THERE.search(source):
        return True
    listed = (name for found in _IMPORT.findall(source) for name in b"".join(found).split(b","))
    packages = {re.split(r"\W", name.decode().strip())[0] for name in listed}
    packages -= {"", *_UNRELATED, *(re.split(r"\W", name)[0] for name in own)}
    # A module that was given with -m may itself be installed, and import its neighbors.
    return b"from ." in code.files[code.entry] or any(map(_may_import_megatron, sorted(packages)))


def runs_megatron_lm_itself(code: CodeSnapshot) -> bool:
    """Return whether the script seems to use Megatron-LM in its own process, where hooks see it."""
    mentions_it = any(_RUNS_MEGATRON_LM.search(code.files[it]) for it in _own_files(code).values())
    return mentions_it and not _EXECS.search(code.files[code.entry])


def _own_files(code: CodeSnapshot) -> dict[str, str]:
    return {name: at for name, at in code.imported.items() if not name.startswith("megatron/")}


def _may_import_megatron(package: str) -> bool:
    with suppress(ImportError, ValueError, OSError):
        if (spec := find_spec(package)) is not None and spec.origin:
            first = Path(spec.origin)
            files = first.parent.rglob("*.py") if spec.submodule_search_locations else [first]
            return any(_IMPORTS_IT.search(file.read_bytes()) for file in files)
    return True
