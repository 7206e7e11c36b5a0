"""The subprocess in which the launcher reads a script.

`trainer.model.reader` starts it, or calls `reply` in a fork that has torch already.
"""

from __future__ import annotations

import gc
import json
import os
import sys
from collections.abc import Sequence
from importlib import import_module
from pkgutil import resolve_name

import msgspec

from everstep.elastic.linux.shared_memory import unregister_forks
from everstep.ntp.common.without_triton import tolerate_missing_triton
from everstep.trainer.config.errors import InputRefused
from everstep.trainer.inspection.copies import in_forked_children
from everstep.trainer.model.in_subprocess import Inconclusive
from everstep.trainer.script import code_archive


def main(preload: Sequence[str]) -> None:
    """Import the modules `preload`, and answer the request of `reader.ask` on standard input.

    The result is the last line of the output, as JSON.
    """
    tolerate_missing_triton()
    unregister_forks()
    for module in preload:
        import_module(module)
    gc.freeze()
    function, removed, variables = json.loads(sys.stdin.buffer.readline())
    for name in removed:
        os.environ.pop(name, None)
    os.environ.update(variables)
    print(f"\n{reply(function, sys.stdin.buffer.read()).decode()}", flush=True)
    # A normal interpreter shutdown takes seconds once torch is imported.
    os._exit(0)


def reply(function: str, question: bytes) -> bytes:
    """Call the named function in a child process, and return the JSON pair [null, result].

    If the function fails, the pair is the error message and a boolean, which is true if the
    exception was `Inconclusive`.
    """
    code_archive.install()
    tolerate_missing_triton()
    try:
        return msgspec.json.encode(
            [None, *in_forked_children(1, lambda _: resolve_name(function)(question))]
        )
    except InputRefused as error:
        return msgspec.json.encode([str(error), isinstance(error, Inconclusive)])
