"""Learns to count, and uses every argument of `everstep.train`."""

import json
from pathlib import Path

import torch
from megatron.core.transformer import TransformerConfig

import everstep


def model():
    return TransformerConfig(
        num_layers=1, hidden_size=8, num_attention_heads=2, hidden_dropout=0, attention_dropout=0
    )


def data():
    return [torch.arange(first, first + 16) % 50 for first in range(0, 700, 7)]


def valid():
    return [torch.arange(first, first + 16) % 50 for first in range(3, 27, 3)]


def loss(model, batch):
    labels = batch[:, 1:]
    losses = model(batch[:, :-1], labels=labels) * (1 + model.step / 100)
    odd = labels % 2
    return losses.sum(), labels.numel(), {"loss of odd numbers": ((losses * odd).sum(), odd.sum())}


def on_step(figures):
    Path("counting.on_step.json").write_text(json.dumps(dict(figures)) + "\n")


job = {
    "parallel": {"tensor": 2, "replicas": 1},
    "model": {"vocab_size": 50},
    "train": {
        "steps": 8,
        "decay_steps": 12,
        "learning_rate": 0.01,
        "global_batch_size": 4,
        "micro_batch_size": 2,
        "seq_length": 15,
        "valid_every": 4,
        "valid_samples": 4,
    },
    "checkpoint": {"every_steps": 4, "keep": 1},
}
everstep.train(model=model, data=data, loss=loss, config=job, valid=valid, on_step=on_step)
