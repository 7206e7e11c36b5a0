"""Pretrains a GPT on the source code of Python's standard library, with one token per byte.

It has the form of Megatron-LM's pretrain_gpt.py, needs only megatron-core 0.21, and imports nothing
from everstep.
"""

import copyreg
import io
import os
import random
import sysconfig
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import torch
from megatron.core.datasets import utils as dataset_utils
from megatron.core.enums import ModelType
from megatron.training import get_args, global_vars, pretrain, print_rank_last
from megatron.training.argument_utils import gpt_config_from_args, pretrain_cfg_container_from_args
from megatron.training.arguments import parse_and_validate_args
from megatron.training.callbacks import Callback
from torch import Tensor


class SourceCode(torch.utils.data.Dataset[Tensor]):
    """Each sample is a piece of the text that depends only on the sample's number."""

    def __init__(self, samples: int, seq_length: int) -> None:
        files = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
        self.text = b"".join(file.read_bytes() for file in files)
        self.samples = samples
        self.length = seq_length + 1

    def __len__(self) -> int:
        return self.samples

    def __getitem__(self, number: int) -> Tensor:
        start = random.Random(number).randrange(len(self.text) - self.length)
        return torch.tensor(list(self.text[start : start + self.length]))


def datasets_provider(
    sizes: list[int], vp_stage: int | None = None
) -> tuple[SourceCode, None, None]:
    return SourceCode(sizes[0], get_args().seq_length), None, None


def loss_func(losses: Tensor) -> tuple[Tensor, Tensor, dict[str, Tensor]]:
    loss = losses.float().sum()
    tokens = losses.new_tensor(losses.numel(), dtype=torch.int)
    return loss, tokens, {"lm loss": torch.stack([loss.detach(), tokens])}


def forward_step(
    data_iterator: Iterator[Tensor], model: torch.nn.Module
) -> tuple[Tensor, Callable[..., Any]]:
    text = next(data_iterator).cuda()
    tokens = text[:, :-1].contiguous()
    labels = text[:, 1:].contiguous()
    positions = torch.arange(tokens.shape[1], device=text.device).expand_as(tokens)
    return model(tokens, positions, None, labels=labels), loss_func


class ForTheDemo(Callback):  # type: ignore[misc]
    """Only `everstep demo` needs this. Your own script does not."""

    def on_log(self, context: Any) -> None:
        iteration = context.train_state.iteration
        loss = context.loss_dict["lm loss"].item()
        # Megatron's own line has seven digits, too few to compare bits.
        print_rank_last(f"iteration {iteration} | exact loss: {loss} |")
        # This job is so short that it could end before a lost GPU has rejoined it.
        if directory := os.environ.get("DEMO_DIR"):
            while Path(directory, f"pause-after-{iteration}").exists():
                time.sleep(0.1)


def pickle_as_zip(storage: torch.TypedStorage) -> tuple[Any, ...]:
    """Megatron unpickles tensors with `weights_only`, for which torch 2.16 needs the zip format."""
    file = io.BytesIO()
    torch.save(storage, file)
    return torch.storage._load_from_bytes, (file.getvalue(),)


if __name__ == "__main__":
    if torch.storage._load_from_bytes.__module__.startswith("megatron."):
        copyreg.pickle(torch.TypedStorage, pickle_as_zip)
    # The wheel has no Makefile for the helpers of Megatron's data sets, which are not used here.
    dataset_utils.compile_helpers = lambda: None
    # Every tensor-parallel rank reads its own microbatches.
    vars(datasets_provider)["is_distributed"] = True
    args = parse_and_validate_args()
    config = pretrain_cfg_container_from_args(args, gpt_config_from_args(args))
    global_vars.set_run_config(config)
    model_type = ModelType.encoder_or_decoder
    pretrain(config, datasets_provider, model_type, forward_step, callbacks=[ForTheDemo()])
