"""Stops a script that is being read as soon as it would train without Megatron's `pretrain`.

The read has one rank and fake collectives, so anything that it saved would be wrong.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Sequence
from typing import Any, Final, NoReturn

import torch
import torch.distributed.checkpoint

from everstep.trainer.megatron_loop.adapter.wrapping import Call, around

CALL_PRETRAIN: Final = "train with the pretrain of megatron.training or of Megatron Bridge"
_LAUNCHER: Final = re.compile(r"(.*/)?(torchrun|deepspeed|accelerate|ft_launcher|mpirun|srun)")
_CHANGES_FILES: Final = ("os.remove", "os.rename", "shutil.rmtree", "subprocess.Popen", "os.system")


class NoHooks(BaseException):
    """Raised to end a read, with the reason why everstep cannot follow the script's steps."""


class Tripwires:
    """The calls that show that a script with these `arguments` trains in its own way."""

    def __init__(self, arguments: Sequence[str]) -> None:
        self._arguments, self._reason = {*" ".join(arguments).split()}, ""
        for owner, name in (
            (torch.nn.parallel.DistributedDataParallel, "__init__"),
            (torch.optim.Optimizer, "__init__"),
            (torch.autograd, "backward"),
        ):
            around(owner, name, lambda _: self.trip("has its own training loop"))
        for module in torch, torch.distributed.checkpoint:
            around(module, "save", self._save)
        sys.addaudithook(self._audit)

    def trip(self, finding: str) -> NoReturn:
        """End the script. Its `finally` blocks then cannot change files, such as checkpoints."""
        self._reason = self._reason or f"the script {finding}; {CALL_PRETRAIN}"
        sys.dont_write_bytecode = True
        raise NoHooks(self._reason)

    def _save(self, call: Call) -> Any:
        # A Megatron script may cache data before it calls `pretrain`.
        if self._reason or "megatron.training" not in sys.modules:
            self.trip("saves its own checkpoints")
        return call()

    def _audit(self, event: str, details: tuple[Any, ...]) -> None:
        if self._reason:
            writes = event == "open" and details[2] & (os.O_WRONLY | os.O_RDWR)
            if writes or event in _CHANGES_FILES:
                raise NoHooks(self._reason)
        if (
            event == "os.exec"
            or (event == "os.system" and self._trains(details))
            or (event == "subprocess.Popen" and self._trains(details[1]))
        ):
            self.trip("trains in another process")

    def _trains(self, command: Sequence[Any]) -> bool:
        """Return whether a command is a launcher, or gets all of the script's own arguments."""
        words = " ".join(map(os.fsdecode, command)).split()
        program = words[2:3] if words[1:2] == ["-c"] else words[:1]
        is_launcher = "torch.distributed.run" in words or any(map(_LAUNCHER.fullmatch, program))
        has_script = any(word == "-m" or word.endswith((".py", ".sh")) for word in words)
        return is_launcher or (has_script and bool(self._arguments) and self._arguments <= {*words})
