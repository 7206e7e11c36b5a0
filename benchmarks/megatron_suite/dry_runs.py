"""Runs `everstep megatron --dry-run` on cases, each in a fork that inherits the imports."""

from __future__ import annotations

import atexit
import gc
import io
import os
import runpy
import sys
from argparse import ArgumentParser
from contextlib import redirect_stderr, redirect_stdout, suppress
from functools import cache
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple
from unittest.mock import patch

from benchmarks.megatron_suite.cases import Case

GPUS_PER_NODE = 8


class Outcome(NamedTuple):
    """The result of a dry run."""

    is_accepted: bool
    said: str
    """The dry run's output."""
    stock: str = ""
    """For a rejected case, stock Megatron's error, or an empty string if Megatron accepts it."""


def preload(checkout: Path) -> None:
    """Import Megatron from the checkout, and the modules that the dry run needs."""
    sys.path.insert(0, str(checkout))
    # Scripts in the checkout's subdirectories need it on the path, as if it were installed.
    os.environ.update(PYTHONPATH=str(checkout), CUDA_VISIBLE_DEVICES="", TORCHDYNAMO_DISABLE="1")
    os.environ.update(OMP_NUM_THREADS="1", HF_HUB_OFFLINE="1")
    # Leave the checkout clean.
    sys.dont_write_bytecode = True
    from everstep.trainer.inspection.subprocess_main import reply
    from everstep.trainer.model import in_subprocess
    from everstep.trainer.model.megatron_import import import_megatron

    import_megatron()
    for name in ("cli.main", "inspection.megatron_script"):
        import_module(f"everstep.trainer.{name}")
    from megatron.training import argument_utils, arguments

    from everstep.trainer.config.schema import json_schema

    # Most of the parser's time goes into reading its help texts from source files.
    factory = argument_utils.ArgumentGroupFactory
    help_texts = factory._get_field_docstrings
    known = cache(lambda section: help_texts(object.__new__(factory), section))
    factory._get_field_docstrings = lambda _, src_cfg_class: known(src_cfg_class)
    arguments.add_megatron_arguments(ArgumentParser())
    with redirect_stdout(None):
        runpy.run_path(str(checkout / "pretrain_gpt.py"))
    json_schema()
    in_subprocess._ask = reply  # type: ignore[assignment]
    # Garbage collection over the imported modules would copy every page in each fork.
    gc.freeze()
    atexit.register(gc.unfreeze)


def outcome_of(case: Case, checkout: Path) -> Outcome:
    """Run the dry run, and Megatron's own parser if the case is rejected. Call `preload` first."""
    from everstep.trainer.inspection.copies import in_forked_children

    ((code, said),) = in_forked_children(1, lambda _: _dry_run(case, checkout))
    if code == 0:
        return Outcome(True, said)
    return Outcome(False, said, *in_forked_children(1, lambda _: _stock_refusal(case, checkout)))


def _dry_run(case: Case, checkout: Path) -> tuple[int, str]:
    from everstep.trainer.cli.main import app

    os.environ.update(case.environment)
    os.dup2(1, 2)
    size = ["--nproc-per-node", str(min(case.ranks, GPUS_PER_NODE))]
    size += ["--nnodes", str(max(1, case.ranks // GPUS_PER_NODE))]
    said = io.StringIO()
    with redirect_stdout(said), redirect_stderr(said):
        words = ["megatron", "--dry-run", *size, str(checkout / case.script), *case.arguments]
        code = app(words, standalone_mode=False)
    return code or 0, said.getvalue()


def _stock_refusal(case: Case, checkout: Path) -> str:
    """Run the script, without everstep, until Megatron has validated its flags."""
    import torch
    from megatron.training import arguments

    class Accepted(BaseException):
        """Ends the script."""

    validate = arguments.validate_args

    def validate_and_end(*args: Any) -> None:
        validate(*args)
        raise Accepted

    script = checkout / case.script
    sys.argv = [str(script), *case.arguments]
    sys.path.insert(0, str(script.parent))
    # Nearly all parallel sizes divide this number.
    os.environ.update(case.environment, RANK="0", WORLD_SIZE=str(case.ranks or 1024))
    os.dup2(1, 2)
    gpu = SimpleNamespace(major=10, minor=0)
    with (
        suppress(Accepted),
        patch.object(arguments, "validate_args", validate_and_end),
        patch.object(ArgumentParser, "error", lambda _, message: sys.exit(message)),
        patch.object(torch.cuda, "get_device_properties", lambda *_: gpu),
        patch.object(torch.cuda, "get_device_capability", lambda *_: (gpu.major, gpu.minor)),
    ):
        try:
            runpy.run_path(str(script), run_name="__main__")
        except (Exception, SystemExit) as error:
            return " ".join(f"{type(error).__name__}: {error}".split())
    return ""
