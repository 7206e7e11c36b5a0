"""Stands in for the GPU and the other ranks while a script is being read.

The script sees the number of the machine's GPUs and the properties of the first, or one B200 if
there is none. It cannot compute on them, and its collectives do nothing. If it fails after it has
called `torch.cuda.is_available()`, it is read again with the answer False.
"""

from __future__ import annotations

import os
import sys
from functools import wraps
from types import SimpleNamespace
from typing import Any, Final

import torch

from everstep.trainer.hooks import imports
from everstep.trainer.hooks.first_gpu import FirstGpu
from everstep.trainer.hooks.wrapping import Call, around
from everstep.trainer.script.entry_point import own_package

_ASSUMED_GPU: Final = SimpleNamespace(
    name="NVIDIA B200",
    major=10,
    minor=0,
    total_memory=180 * 10**9,
    multi_processor_count=148,
    count=0,
)
"""The GPU with which Megatron rejects the fewest flags. The ranks validate them again."""


def find_gpu(visible: str | None, notes: list[str]) -> SimpleNamespace:
    """Return the properties and the `count` of the GPUs with this CUDA_VISIBLE_DEVICES."""
    answer = FirstGpu({"CUDA_VISIBLE_DEVICES": visible}).answer
    if not isinstance(answer, str):
        return answer
    if answer:
        notes.append(
            f"WARNING: The script was read as if on an {_ASSUMED_GPU.name}, because the first GPU "
            f"could not be queried ({answer}). Check it with nvidia-smi."
        )
    return _ASSUMED_GPU


class StandIns:
    """Patches torch for good. `missed` names what the script has asked for in vain, or is ""."""

    def __init__(self, gpu: SimpleNamespace, *, is_available: bool) -> None:
        self.gpu = gpu
        self.missed = ""
        self.was_asked_for_gpu = False
        vars(torch.cuda).update(
            get_device_properties=lambda device=None: gpu,
            get_device_capability=lambda device=None: (gpu.major, gpu.minor),
            mem_get_info=lambda device=None: (gpu.total_memory, gpu.total_memory),
            current_device=lambda: 0,
            set_device=lambda device: None,
            synchronize=lambda device=None: None,
        )
        self._answer_script("is_available", is_available)
        self._answer_script("device_count", gpu.count or 1, is_guess=not gpu.count)
        if not gpu.count:
            # Megatron requires this variable on the assumed GPU, but not on older ones.
            os.environ["CUDA_GRAPHS_USE_NODE_PRIORITY"] = "1"
        for module in torch.distributed, torch.distributed.distributed_c10d:
            around(module, "init_process_group", self._join_fake_group)
            around(module, "new_group", _new_fake_group)
            around(module, "monitored_barrier", lambda _: None)

    def _join_fake_group(self, call: Call) -> Any:
        from torch.testing._internal.distributed.fake_pg import FakeStore

        self.missed = "its process group"
        # Positional arguments must keep their places.
        call.arguments = dict.fromkeys(call.arguments.keys() - {"group_name"})
        size = int(os.environ["WORLD_SIZE"])
        call.arguments.update(backend="fake", world_size=size, rank=0, store=FakeStore())
        return call()

    def _answer_script(self, name: str, answer: int, *, is_guess: bool = False) -> None:
        """Make a function of `torch.cuda` return `answer` to the script.

        Libraries still see no GPU, or they would then load kernels.
        """
        plain = getattr(torch.cuda, name)

        @wraps(plain)
        def answering() -> Any:
            caller = sys._getframe(1)
            file = caller.f_code.co_filename
            module = str(caller.f_globals.get("__name__"))
            if name == "is_available" and caller.f_code.co_name == "initialize_megatron":
                # It insists on a GPU, as do its copies, but is stopped before it uses one.
                return True
            if _is_library(module, file):
                return plain()
            if is_guess:
                self.missed = "a GPU"
            self.was_asked_for_gpu |= name == "is_available"
            return answer

        setattr(torch.cuda, name, answering)


def _is_library(module: str, file: str) -> bool:
    own = "__main__", own_package(sys.modules["__main__"].__package__)
    is_installed = "-packages/" in file and module.partition(".")[0] not in own
    return is_installed or imports.is_library(module)


def _new_fake_group(call: Call) -> Any:
    """Use the default group's backend. A real one, such as Gloo, crashes on the fake store."""
    for name in call.arguments.keys() & {"backend", "pg_options", "device_id"}:
        call.arguments[name] = None
    return call()
