"""Runs a user's script up to its call of `everstep.train` or `pretrain`.

The code after that call never runs, because it would run in every worker before any training.
"""

from __future__ import annotations

import ast
import os
import sys
from contextlib import suppress
from functools import cache
from importlib.util import find_spec
from types import SimpleNamespace
from unittest.mock import patch

import torch

from everstep.ntp.layout.model_metadata import ModelRefused
from everstep.ntp.uneven.model.megatron_cpu import prepare
from everstep.trainer.config.script import Script
from everstep.trainer.config.versions import installed_version
from everstep.trainer.own_loop.script import bridge, megatron_lm
from everstep.trainer.own_loop.script.whole_model import alone
from everstep.trainer.script import code_archive
from everstep.trainer.script.recipe import RUNNING, Called, Recipe
from everstep.trainer.script.tracebacks import users_frames, users_traceback


@cache
def recipe_of(script: Script) -> tuple[Recipe, list[str]]:
    """Run a script, and return its arguments to `everstep.train` and notes for the user.

    Raises ModelRefused.
    """
    prepare()
    _stand_in_for_a_gpu()
    notes: list[str] = []
    if has_training := find_spec("megatron.training") is not None:
        megatron_lm.intercept(notes)
    bridge.intercept(notes)
    # Megatron checks its arguments against these.
    first = {RUNNING: "1", "RANK": "0", "LOCAL_RANK": "0", "WORLD_SIZE": str(script.world_size)}
    before = {name: os.environ.get(name) for name in first}
    os.environ.update(first)
    try:
        with (
            alone(),
            patch("torch.distributed.get_world_size", lambda *_: int(os.environ["WORLD_SIZE"])),
            patch("argparse.ArgumentParser.error", lambda _, message: sys.exit(message)),
        ):
            code_archive.run_command(script)
        problem = "ended without calling pretrain or everstep.train. Add one of these calls."
    except Called as called:
        if (again := _second_call(called)) is None:
            return called.args[0], notes
        problem = f"would train a second time, in {again}. Run each training as a separate job."
    except ModelRefused:
        raise
    except SystemExit as exit:
        problem = f"exited before training began: {exit.code or 0}"
    except Exception as error:
        problem = f"raised:\n{users_traceback(error)}"
        if "megatron.training" in str(error) and not has_training:
            problem += (
                f"\nmegatron-core {installed_version('megatron-core')} is installed, but "
                "Megatron-LM scripts need 0.19 or newer, which requires Python 3.12."
            )
    finally:
        for name, value in before.items():
            del os.environ[name]
            os.environ.update({} if value is None else {name: value})
    raise ModelRefused(f"{script.path} {problem}")


def _stand_in_for_a_gpu() -> None:
    """Without a GPU, stub the CUDA calls that scripts make to check arguments and fetch a batch."""
    if not torch.cuda.is_available():
        gpu = SimpleNamespace(major=10, minor=0, name="cpu", total_memory=0)
        vars(torch.cuda).update(
            get_device_properties=lambda *_: gpu,
            get_device_capability=lambda *_: (gpu.major, gpu.minor),
            synchronize=lambda *_: None,
        )
        torch.Tensor.cuda = lambda self, *_, **__: self  # type: ignore[method-assign]


def _second_call(called: Called) -> str | None:
    """Return the file and line at which the script would start training a second time, or None.

    For each of the user's frames in the traceback of `called`, this searches the source for a loop
    around that frame's call, or for a later call of the same function.
    """
    for frame in users_frames(called):
        with suppress(OSError, SyntaxError):
            if line := _repeated(ast.parse(code_archive.source(frame.filename)), frame.lineno or 0):
                return f"line {line} of {frame.filename}"
    return None


def _repeated(tree: ast.AST, line: int) -> int | None:
    """Return the line number at which the function call in `line` is repeated, or None.

    That is the line of an enclosing `for` loop, or of a later call of the same function.
    """
    calls = [node for node in ast.walk(tree) if isinstance(node, ast.Call) and node.lineno == line]
    for node in ast.walk(tree) if calls else ():
        body = getattr(node, "body", None)
        for place, statement in enumerate(body if isinstance(body, list) else ()):
            is_around = statement.lineno <= line <= statement.end_lineno
            if not is_around or isinstance(statement, ast.FunctionDef | ast.ClassDef):
                continue
            if isinstance(statement, ast.For):
                return statement.lineno
            for later in body[place + 1 :] if isinstance(statement, ast.Expr) else ():  # type: ignore[index]
                for call in ast.walk(later):
                    if isinstance(call, ast.Call) and ast.dump(call.func) == ast.dump(
                        calls[0].func
                    ):
                        return call.lineno
    return None
