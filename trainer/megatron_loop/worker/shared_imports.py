"""The imports of a script that the fork server makes once, for all ranks of a node.

A fork cannot use CUDA if its parent has started it, as importing Transformer Engine or Megatron
0.21 does. Most jobs therefore share only torch, and each standby imports the rest. Importing this
module does not load torch.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping, Sequence
from itertools import takewhile
from typing import Final

from everstep.elastic.run_files.output import say
from everstep.trainer.megatron_loop.adapter import preloading
from everstep.trainer.megatron_loop.adapter.imports import BRIDGE
from everstep.trainer.script import code_archive
from everstep.trainer.script.code_archive import CodeSnapshot, Import

TORCH: Final = (Import("torch._dynamo"), Import("torch.distributed.checkpoint"))
"""The parts of torch that Megatron needs. They take half of its time, and start no CUDA."""
_SETBACKS: Final = "EVERSTEP_FORK_SERVER_RESTARTS"
_setbacks: Final = int(os.environ.pop(_SETBACKS, 0))
"""1 in a server that has started again to import only `TORCH`, and 2 if it is to import nothing."""
_overwritten: dict[str, str | None] = {}
"""The earlier values of the variables that the imports have set."""


def may_share_megatron() -> bool:
    """Return whether the libraries that a read has loaded are expected to start no CUDA."""
    info = sys.modules.get("megatron.core.package_info")
    version = getattr(info, "MAJOR", 1), getattr(info, "MINOR", 0)
    return version < (0, 21) and "transformer_engine" not in sys.modules


def shared_by(code: CodeSnapshot | None) -> tuple[Import, ...]:
    """Return the imports that a job's fork server makes."""
    if code is None:
        return ()

    def is_shared(each: Import) -> bool:
        # Bridge's many dependencies may start threads, which a fork would lose.
        is_safe = code.start.shares_megatron or _is_of_torch(each)
        return is_safe and not (each.variables or each.module.startswith(BRIDGE))

    shared = tuple(takewhile(is_shared, code.imports))
    return (*shared, *TORCH) if preloading.is_plain(code.imports) else shared


def are_harmless(
    made: Sequence[Import], code: CodeSnapshot | None, variables: Mapping[str, str]
) -> bool:
    """Return whether a server with these `variables` suits a job despite imports for other code."""
    if not all(map(_is_of_torch, made)):
        return False
    if code is None or not code.imports:
        # Such ranks start in a new interpreter, as do those that set a variable before torch.
        return True
    first = code.imports[0].variables
    if any(variables.get(name) != first[name] for name in first.keys() - {"LOCAL_RANK"}):
        return True
    return all(each in shared_by(code) for each in made)


def import_for_job() -> None:
    """Make the imports for the code that the environment names, if it names any."""
    if code_archive.ARCHIVE in os.environ:
        code_archive.keep_current()
    else:
        code_archive.release()
    import_for(code_archive.current())
    if _setbacks:
        # An early server has lost its code, and forks its first workers before it gets that back.
        make(TORCH)


def import_for(code: CodeSnapshot | None) -> None:
    """Make a job's shared imports, from its snapshot, since Megatron may be the user's checkout."""
    if code is not None:
        code_archive.switch_to(code)
    if imports := shared_by(code):
        make(imports)
    else:
        # torch sets TORCHINDUCTOR_CACHE_DIR, for example, which a script may want to choose.
        preloading.set_variables(_overwritten)


def make(imports: Sequence[Import]) -> None:
    """Make the imports. If they fail or start CUDA after all, start again and share less."""
    from everstep.trainer.model.megatron_import import has_started_cuda

    if _setbacks > 1:
        return
    before = dict(os.environ)
    try:
        preloading.preload(each for each in imports if each in TORCH or not _setbacks)
        problem = "have started CUDA" if has_started_cuda() else ""
    except Exception as error:
        problem = f"have raised {error!r}"
    for name in preloading.changes_since(before):
        _overwritten.setdefault(name, before.get(name))
    if problem:
        say(f"The ranks cannot share their imports, which {problem}.")
        setbacks = _setbacks + 1 if TORCH[0] in imports else 2
        preloading.set_variables(_overwritten | {_SETBACKS: str(setbacks)})
        # The process keeps its id and its socket, so the agent notices nothing.
        os.execv(sys.executable, sys.orig_argv)


def _is_of_torch(each: Import) -> bool:
    return each.module.partition(".")[0] == "torch"
