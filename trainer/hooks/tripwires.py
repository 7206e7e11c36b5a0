"""Stops a script that is being read as soon as it would train without Megatron's `pretrain`.

The read has one rank and fake collectives, so anything that it saved would be wrong.
"""

from __future__ import annotations

import os
import re
import sys
import threading
import time
from collections.abc import Callable, Sequence
from typing import Any, Final, NoReturn

import torch
import torch.distributed.checkpoint

from everstep.trainer.hooks.wrapping import Call, around

CALL_PRETRAIN: Final = "train with the pretrain of megatron.training or of Megatron Bridge"
_LAUNCHER: Final = re.compile(r"(.*/)?(torchrun|deepspeed|accelerate|ft_launcher|mpirun|srun)")
_MAX_SLEEP_SECONDS: Final = 600
"""A script that has polled for this long is taken to wait for ranks, which a read does not have."""


class NoHooks(BaseException):
    """The outcome of a read, with the reason why everstep cannot follow the script's steps."""


class ReadFailed(NoHooks):
    """The script has missed something that its real ranks will have, so they may yet get hooks."""


class Tripwires:
    """The calls that show that a script with these `arguments` trains in its own way."""

    def __init__(self, arguments: Sequence[str], end: Callable[[NoHooks], NoReturn]) -> None:
        self._arguments = {*" ".join(arguments).split()}
        self._end = end
        for owner, name in (
            (torch.nn.parallel.DistributedDataParallel, "__init__"),
            (torch.optim.Optimizer, "__init__"),
            (torch.autograd, "backward"),
        ):
            around(owner, name, lambda _: self.trip("has its own training loop"))
        for module in torch, torch.distributed.checkpoint:
            around(module, "save", self._save)
        self._process = os.getpid()
        self._plain_sleep = time.sleep
        self._slept = 0.0
        vars(time)["sleep"] = self._sleep
        sys.addaudithook(self._audit)

    def trip(self, finding: str) -> NoReturn:
        """End the read."""
        self._end(NoHooks(f"the script {finding}; {CALL_PRETRAIN}"))

    def _sleep(self, seconds: float) -> None:
        if threading.get_native_id() == self._process and os.environ.get("WORLD_SIZE") != "1":
            if self._slept >= _MAX_SLEEP_SECONDS:
                why = (
                    f"the script has waited {self._slept:.0f} s, perhaps for other ranks; do not "
                    "wait while TORCHELASTIC_RUN_ID is `read`"
                )
                self._end(ReadFailed(why))
            self._slept += seconds
        self._plain_sleep(seconds)

    def _save(self, call: Call) -> Any:
        # A Megatron script may cache data before it calls `pretrain`.
        if "megatron.training" not in sys.modules:
            self.trip("saves its own checkpoints")
        return call()

    def _audit(self, event: str, details: tuple[Any, ...]) -> None:
        if (event == "os.system" and self._trains(details)) or (
            event == "subprocess.Popen" and self._trains(details[1])
        ):
            self.trip("trains in another process")
        # The read follows an exec of the script's own process.
        if event == "os.exec" and os.getpid() != self._process and self._trains(details[1]):
            self.trip("trains in another process")

    def _trains(self, command: Sequence[Any]) -> bool:
        """Return whether a command is a launcher, or gets all of the script's own arguments."""
        words = " ".join(map(os.fsdecode, command)).split()
        program = words[2:3] if words[1:2] == ["-c"] else words[:1]
        is_launcher = "torch.distributed.run" in words or any(map(_LAUNCHER.fullmatch, program))
        has_script = any(word == "-m" or word.endswith((".py", ".sh")) for word in words)
        return is_launcher or (has_script and bool(self._arguments) and self._arguments <= {*words})
