"""A script for Megatron-LM's loop, with the scenario's habits."""

from functools import partial
from pathlib import PosixPath

import first_lines  # noqa: F401
from megatron.core import safe_globals
from megatron.core.datasets import utils
from megatron.training.global_vars import get_train_state

# isort: split
import habits
import pretrain_plain
import probe


def forward_step(iterator, model):
    finished = get_train_state().iteration
    return pretrain_plain.forward_step(probe.watched(iterator, model, finished), model)


if __name__ == "__main__":
    # With these two changes, Megatron's wheel also runs and resumes under torchrun.
    utils.compile_helpers = lambda: None
    safe_globals.SafeDCPUnpickler._SAFE_CLASSES |= {(PosixPath.__module__, "PosixPath")}
    habits.run(partial(pretrain_plain.main, forward_step))
