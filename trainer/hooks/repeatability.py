"""Finds out how closely a job can repeat a step: its precision, and its sources of randomness."""

from __future__ import annotations

import os
import random
from collections.abc import Sequence
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves
from torch.utils.data import DataLoader, IterableDataset

from everstep.trainer.hooks import hooks, library, rng_tracker
from everstep.trainer.hooks.wrapping import Call, wrap

RANDOM_SETTINGS: Final = (
    "hidden_dropout",
    "attention_dropout",
    "moe_input_jitter_eps",
    "moe_router_force_load_balancing",
)
SAMPLES_READ_TWICE: Final = 32


def precision() -> str:
    """Return the lowest precision of the job's matmuls, as a key of `verdicts.TOLERANCES`."""
    flags = vars(library.current().arguments())
    for flag, name in {"fp4": "fp4", "fp8": "fp8", "bf16": "bfloat16", "fp16": "float16"}.items():
        if flags.get(flag):
            return name
    # Transformer Engine uses TF32 whatever torch is told.
    matmul = torch.backends.cuda.matmul
    asks = getattr(matmul, "fp32_precision", "") == "tf32" or matmul.allow_tf32
    asks = asks or flags.get("transformer_impl") != "local"
    return "tf32" if asks and os.environ.get("NVIDIA_TF32_OVERRIDE") != "0" else "float32"


def why_model_is_random(model: Sequence[nn.Module]) -> str:
    """Return why another parallel layout gives a step other random numbers that matter, or ""."""
    setting = _random_setting(model)
    return setting and f"the random numbers of {setting} depend on the layout"


def why_start_is_random(model: Sequence[nn.Module]) -> str:
    """Return why the first steps after a start have other random numbers that matter, or "".

    A full-iteration graph draws an extra number in each replay, and Megatron's own layer graphs
    draw some while they warm up. Only Transformer Engine puts the generators back.
    """
    flags = vars(library.current().arguments())
    kind = "local" if flags.get("enable_cuda_graph") else flags.get("cuda_graph_impl")
    setting = _random_setting(model) if kind in ("local", "full_iteration") else ""
    return setting and f"the random numbers of {setting} depend on when CUDA graphs are captured"


def _random_setting(model: Sequence[nn.Module]) -> str:
    """Name a setting that makes the model's result random, or return "".

    The generators' states cannot tell, because fused attention advances them even without dropout.
    """
    for module in (module for chunk in model for module in chunk.modules()):
        config = getattr(module, "config", None)
        names = [name for name in RANDOM_SETTINGS if getattr(config, name, None)]
        if names or (isinstance(module, nn.Dropout) and module.p):
            return [*names, "dropout"][0]
    return ""


def advance_generators(*, on_gpu: bool) -> None:
    """Draw one number from each random generator, so that equal generators stay equal."""
    random.random()
    np.random.random()
    torch.rand(1, device="cpu")
    if not on_gpu:
        return
    torch.rand(1, device="cuda")
    tracker = rng_tracker.tracker()
    for name in tracker.get_states():
        with tracker.fork(name):
            torch.rand(1, device="cuda")


class TrainingData:
    """The data set of the first DataLoader that this rank builds, if it builds any."""

    def __init__(self) -> None:
        self._dataset: Any = None

    def find(self) -> None:
        """Watch the loaders that are built from now on."""

        def build(call: Call) -> None:
            call()
            if self._dataset is None:
                self._dataset = call.arguments.get("dataset")

        hooks.replace(DataLoader, "__init__", wrap(DataLoader.__init__, build))

    def why_random(self) -> str:
        """Return why a repeated step may not have had its original batch, or ""."""
        dataset = self._dataset
        is_external = library.current().arguments().dataloader_type == "external"
        if is_external or isinstance(dataset, IterableDataset):
            return "an external data loader may not repeat a batch"
        try:
            indexes = range(0 if dataset is None else min(SAMPLES_READ_TWICE, len(dataset)))
            is_fixed = all(_contents(dataset[n]) == _contents(dataset[n]) for n in indexes)
        except Exception as error:  # It may work only in the loader's workers.
            return f"the samples could not be read again to compare them ({type(error).__name__})"
        return "" if is_fixed else "the data set changes a sample each time it is read"


def _contents(sample: Any) -> list[Any]:
    """Return values that are equal for equal samples."""
    contents: list[Any] = []
    for leaf in tree_leaves(sample):
        if isinstance(leaf, Tensor):
            contents.append(leaf.cpu().flatten().contiguous().view(torch.uint8).numpy().tobytes())
        elif isinstance(leaf, np.ndarray):
            contents.append(leaf.tobytes())
        elif isinstance(leaf, int | float | str | bytes):
            contents.append(leaf)
    return contents
