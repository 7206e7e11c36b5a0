"""The imports of a script that the fork server makes once, for all ranks of a node.

A fork cannot use CUDA if its parent has started it. Megatron and Transformer Engine would, to ask
for the GPU's properties, so these come from a child (`first_gpu`). No list could say what else the
installed libraries do. The server therefore tries each batch of imports in a fork, which takes its
place if they were harmless. Otherwise each standby makes them. Importing this module does not load
torch.
"""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from itertools import takewhile
from typing import TYPE_CHECKING, Any, Final
from unittest.mock import patch

from everstep.elastic.linux.shared_memory import reap
from everstep.elastic.linux.system_calls import end_with
from everstep.elastic.run_files.output import say
from everstep.trainer.base.children import exit_like_child
from everstep.trainer.hooks import preloading
from everstep.trainer.hooks.imports import BRIDGE
from everstep.trainer.script import code_archive
from everstep.trainer.script.code_archive import CodeSnapshot, Import

if TYPE_CHECKING:
    from everstep.trainer.hooks.first_gpu import FirstGpu

TORCH: Final = (Import("torch._dynamo"), Import("torch.distributed.checkpoint"))
"""The parts of torch that Megatron needs. They take half of its time."""
_tried: list[Import] = []
_first_gpu: list[FirstGpu] = []
_overwritten: dict[str, str | None] = {}
"""The earlier values of the variables that the imports have set."""


def shared_by(code: CodeSnapshot | None) -> tuple[Import, ...]:
    """Return the imports that a job's fork server makes."""
    if code is None:
        return ()

    def is_shared(each: Import) -> bool:
        # Bridge's many dependencies may start threads in native code, which a fork would lose.
        return not (each.variables or each.module.startswith(BRIDGE))

    shared = tuple(takewhile(is_shared, code.imports))
    return (*TORCH, *shared) if preloading.is_plain(code.imports) else shared


def torch_part(imports: Sequence[Import]) -> tuple[Import, ...]:
    """Return those of the first imports that load nothing but torch."""
    return tuple(takewhile(lambda it: it.module.partition(".")[0] == "torch", imports))


def are_harmless(
    made: Sequence[Import], code: CodeSnapshot | None, variables: Mapping[str, str]
) -> bool:
    """Return whether a server with these `variables` suits a job despite imports for other code."""
    if len(torch_part(made)) < len(made):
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


def import_for(code: CodeSnapshot | None) -> None:
    """Make a job's shared imports, from its snapshot, since Megatron may be the user's checkout."""
    if code is not None:
        code_archive.switch_to(code)
    if imports := shared_by(code):
        make(torch_part(imports))
        make(imports)
    else:
        # torch sets TORCHINDUCTOR_CACHE_DIR, for example, which a script may want to choose.
        preloading.set_variables(_overwritten)


def make(imports: Sequence[Import]) -> None:
    """Return in a fork that has made the imports, or else in this process, without them."""
    from everstep.trainer.hooks.first_gpu import FirstGpu

    if all(each in _tried for each in imports):
        return
    _tried.extend(imports)
    if not _first_gpu:
        _first_gpu.append(FirstGpu({}))
    sys.stdout.flush()
    server = os.getpid()
    verdict, tell = os.pipe()
    if (fork := os.fork()) == 0:
        if not end_with(server):
            os._exit(1)
        if problem := _problem_of(imports):
            say(f"The ranks cannot share their imports, which {problem}.")
            os._exit(1)
        os.write(tell, b"+")
        os.close(verdict)
        os.close(tell)
        return
    os.close(tell)
    # The agent knows only this process, whose other children are the tests of the GPUs.
    while (ended := reap(-1, 0))[0] != fork:
        pass
    # A process that an import has forked may keep the pipe open.
    os.set_blocking(verdict, False)
    with os.fdopen(verdict, "rb", buffering=0) as pipe:
        has_taken_over = pipe.read(1)
    if has_taken_over:
        exit_like_child(os.waitstatus_to_exitcode(ended[1]))


def start_cuda_as_imports_would() -> None:
    """Under torchrun, CUDA would have read its variables by now, whatever the script sets later."""
    if any(gpu.was_asked for gpu in _first_gpu):
        sys.modules["torch"].cuda.init()


def _problem_of(imports: Sequence[Import]) -> str:
    """Make the imports, and return why ranks cannot be forked from this process now, or ""."""
    from everstep.trainer.model.megatron_import import has_started_cuda

    before = dict(os.environ)
    asked = set[str]()
    plain = type(os.environ).__getitem__

    def look_up(variables: Any, name: str) -> Any:
        asked.add(name)
        return plain(variables, name)

    # torch asks nothing, but its compiler would note the stand-ins in its tables.
    answering = nullcontext() if torch_part(imports) == (*imports,) else _first_gpu[0].answering()
    try:
        with answering, patch.object(type(os.environ), "__getitem__", look_up):
            preloading.preload(imports)
    except Exception as error:
        return f"have raised {error!r}"
    for name in preloading.changes_since(before):
        _overwritten.setdefault(name, before.get(name))
    if has_started_cuda():
        return "have started CUDA"
    if threading.active_count() > 1:
        return "have started a thread"
    # A copy of the whole environment reads it too, but only if it is set.
    return "read LOCAL_RANK" if "LOCAL_RANK" in asked - before.keys() else ""
