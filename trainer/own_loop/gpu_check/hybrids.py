"""Checks of the Triton kernels of Mamba and gated delta net layers, at TP4 reduced to TP3.

The reference is TP1 on the CPU. It uses the plain torch kernels that the tests compare with the
logits of Hugging Face transformers.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from importlib.util import find_spec
from multiprocessing.connection import Connection
from pathlib import Path

import torch

from everstep.ntp.layout.geometry import full_layout, with_active
from everstep.ntp.uneven.comm.communicator import CPU
from everstep.ntp.uneven.model.measure import FakeGroup
from everstep.trainer.config.file import load
from everstep.trainer.config.run import RunConfig
from everstep.trainer.own_loop.gpu_check.precisions import (
    ACTIVE,
    LOSS_ROUNDING,
    MODEL,
    computed,
    joined,
    worst,
)
from everstep.trainer.own_loop.model.metadata import model_metadata
from everstep.trainer.selftest.commands import DEMO_CONFIG
from everstep.trainer.selftest.gpu_check.session import Row, Session, is_emulated, needs, promise
from everstep.trainer.selftest.ranks import give

MIXERS = {
    "Mamba": (
        ("mamba_ssm", "causal_conv1d"),
        "{hybrid_layer_pattern: 'M*', mamba_num_groups: 8, mamba_num_heads: 64, "
        "mamba_head_dim: 16, mamba_state_dim: 16}",
    ),
    "gated delta net": (
        ("fla",),
        "{experimental_attention_variant: gated_delta_net, linear_attention_freq: 2, "
        "linear_num_key_heads: 8, linear_num_value_heads: 16, linear_key_head_dim: 32, "
        "linear_value_head_dim: 32, attention_output_gate: true}",
    ),
}
"""For each layer type, the modules that it needs and its `model.megatron` setting."""
PACKAGES = {"fla": "flash-linear-attention"}
"""The modules that pip knows by another name."""
GRADIENT_ROUNDING = 0.15
"""Relative tolerance between bfloat16 and float32. A wrong kernel or shard is off by about 1."""


def compare_with_cpu(session: Session, *, name: str) -> Iterator[Row]:
    """Compare the loss and gradients of one microbatch."""
    # The emulator replaces the kernels, but not the other modules that megatron-core imports.
    modules = ("einops", "triton") if is_emulated() else MIXERS[name][0]
    if lacking := [module for module in modules if not find_spec(module)]:
        packages = " ".join(PACKAGES.get(module, module) for module in lacking)
        yield needs(
            " and ".join(lacking), f"Run `python -m pip install {packages}` in this environment."
        )
        return
    model_metadata(_configuration(name))
    logs = name.replace(" ", "-")
    file = str(session.folder / f"{logs}.pt")
    session.ranks(f"{logs}-cpu", _reference, 1, name, file)
    loss, gradient = torch.tensor(session.ranks(logs, _rank, len(ACTIVE), name, file)).amax(0)
    yield promise(
        "loss difference of reduced TP3 from the CPU", bool(loss <= LOSS_ROUNDING), float(loss)
    )
    yield promise(
        "largest relative gradient error", bool(gradient <= GRADIENT_ROUNDING), float(gradient)
    )


def _configuration(name: str, *more: str) -> RunConfig:
    # The sequence is longer than a chunk of either kernel.
    settings = [f"train.seq_length={136 if is_emulated() else 1024}", *more]
    return load(DEMO_CONFIG, [*MODEL, f"model.megatron={MIXERS[name][1]}", *settings])


def _reference(
    connection: Connection, _rank: int, _size: int, _address: str, name: str, file: str
) -> None:
    os.environ["CUDA_VISIBLE_DEVICES"] = ""
    config = _configuration(name, "train.dtype=float32")
    layout = full_layout(model_metadata(config).counts, 1, 1).replicas[0]
    torch.save(computed(config, layout, 0, FakeGroup(), CPU)[:2], file)
    give(connection, None)


def _rank(connection: Connection, rank: int, size: int, address: str, name: str, file: str) -> None:
    config = _configuration(name)
    device, groups = joined(config, rank, size, address)
    wanted, whole = torch.load(Path(file), device, weights_only=True)
    layout = with_active(full_layout(model_metadata(config).counts, 4, 1).replicas[0], ACTIVE)
    loss, part, state = computed(config, layout, ACTIVE[rank], groups.world, device)
    give(connection, (abs(loss - wanted), worst(state, part, whole, groups.world)))
