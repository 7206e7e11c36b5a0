"""Builds an unsharded model on the CPU, and generates tokens with it."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace

import torch
from torch import nn

from everstep.ntp.layout.atoms import TensorSpec
from everstep.ntp.uneven.model.binding import tensors_of
from everstep.ntp.uneven.model.definition import Definition
from everstep.ntp.uneven.model.layers import build_chunk
from everstep.ntp.uneven.model.measure import EXACT, whole_slot
from everstep.trainer.config.run import RunConfig
from everstep.trainer.weights.sources import WeightSource


def whole_model(
    model: Definition, specs: Sequence[TensorSpec], source: WeightSource, dtype: torch.dtype
) -> nn.Module:
    """Build an unsharded model in evaluation mode, with the weights of `source`."""
    built = build_chunk(model, replace(EXACT, dtype=dtype), whole_slot(model))
    for name, tensor in tensors_of(built).items():
        blocks = [source.read(spec, dtype) for spec in specs if spec.parameter == name]
        if found := [block.flatten() for block in blocks if block is not None]:
            tensor.data = torch.cat(found).view(tensor.shape)
    return built.eval().requires_grad_(False)


def continued(
    model: nn.Module, config: RunConfig, prompt: Sequence[int], temperature: float, seed: int
) -> Iterator[int]:
    """Yield generated tokens after `prompt` without end. A `temperature` of 0 decodes greedily."""
    tokens = list(prompt)
    random = torch.Generator().manual_seed(seed)
    while True:
        seen = torch.tensor([tokens[-config.train.seq_length :]])
        scores = model(seen, None, None)[0, -1, : config.model.vocab_size]
        if temperature:
            tokens.append(int((scores / temperature).softmax(0).multinomial(1, generator=random)))
        else:
            tokens.append(int(scores.argmax()))
        yield tokens[-1]
