"""Megatron Bridge for the tests: where it is installed, and how a `Recorder` watches its loop."""

import os
from contextlib import contextmanager
from unittest.mock import patch

from everstep.trainer.tools.emulator.build import CannotEmulate
from tests.add_ons import add_on

FOLDERS = (add_on("bridge"), add_on("optional"))
"""Bridge with its own version of transformers, and the packages that it shares with other tests."""
PATH = os.pathsep.join(map(str, FOLDERS))
MODULES = tuple(
    f"megatron.bridge.training.{name}"
    for name in ("finetune", "gpt_step", "pretrain_megatron_mimo")
)


@contextmanager
def with_bridge():
    """The jobs that are started within it can import Bridge."""
    if not (FOLDERS[0] / "megatron/bridge").exists():
        raise CannotEmulate(f"Megatron Bridge is not in {FOLDERS[0]}. Run `make conda-setup`.")
    path = os.pathsep.join(filter(None, (PATH, os.environ.get("PYTHONPATH"))))
    with patch.dict(os.environ, PYTHONPATH=path):
        yield


def is_wanted():
    return PATH in os.environ.get("PYTHONPATH", "")


def watch(wrap, recorder):
    """Send the calls of Bridge's loop to a recorder, with the arguments of Megatron-LM's."""
    from megatron.bridge.training import (
        pretrain,
        pretrain_megatron_mimo,
        train,
        train_megatron_mimo,
    )

    def counted(watcher):
        def watched(call, **kwargs):
            state = kwargs.get("global_state") or kwargs["state"]
            return watcher(call, iteration=state.train_state.step, **kwargs)

        return watched

    def train_mimo(call, model, **kwargs):
        return recorder._train(call, [model], **kwargs)

    wrap("train", recorder._train, pretrain)
    wrap("train_megatron_mimo", train_mimo, pretrain_megatron_mimo)
    for loop, step in (train, "train_step"), (train_megatron_mimo, "train_step_megatron_mimo"):
        wrap("checkpoint_and_decide_exit", counted(recorder._end_step), loop)
        wrap(step, counted(recorder._train_step), loop)
        wrap("training_log", counted(recorder._training_log), loop)
