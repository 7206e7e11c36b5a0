"""Runs a script that was seen to `exec` Python, up to that call.

Like a wrapper, it runs without hooks: it may import Megatron, but a rank can join its plan only
once. This module does not import torch.
"""

from __future__ import annotations

import os
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import NoReturn

from everstep.elastic.run_files.output import say
from everstep.trainer.config.script import Script
from everstep.trainer.hooks.imports import when_imported
from everstep.trainer.hooks.wrapping import around
from everstep.trainer.rank.signals import outlive_managers_signals
from everstep.trainer.script import code_archive
from everstep.trainer.script.execs import Exec, on_exec


def run_until_exec(
    script: Script, follow: Callable[[Exec], NoReturn], run_as_rank: Callable[[Exec], NoReturn]
) -> NoReturn:
    """Pass the script's `exec` to `follow`.

    If this time the script ends or turns to its peers without one, it starts over through
    `run_as_rank`, so that it never trains or fails unobserved.
    """
    start = Exec((), script, dict(os.environ))
    folder = Path.cwd()

    def start_over(_: object = None) -> NoReturn:
        say("The script made no exec of Python this time, so it starts again.")
        os.chdir(folder)
        run_as_rank(start)

    def guard_training() -> None:
        from torch import distributed

        around(distributed, "init_process_group", start_over)

    outlive_managers_signals()
    when_imported("torch", guard_training)
    on_exec(script, lambda made: follow(made) if made else None)
    try:
        code_archive.run_command(script)
    except BaseException:
        traceback.print_exc()
    start_over()
