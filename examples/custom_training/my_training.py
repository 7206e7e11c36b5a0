"""Learns to count: everstep script my_training.py"""

import torch
from megatron.core.transformer import TransformerConfig

import everstep


def model():
    return TransformerConfig(
        num_layers=2, hidden_size=32, num_attention_heads=4, hidden_dropout=0, attention_dropout=0
    )


def data():
    return [torch.arange(first, first + 16) % 50 for first in range(0, 700, 7)]


def loss(model, batch):
    labels = batch[:, 1:]
    losses = model(batch[:, :-1], labels=labels)
    odd = labels % 2
    return losses.sum(), labels.numel(), {"loss of odd numbers": ((losses * odd).sum(), odd.sum())}


job = {
    "parallel": {"tensor": 2, "replicas": 2},
    "model": {"vocab_size": 50},
    "train": {"steps": 20, "global_batch_size": 8, "micro_batch_size": 2, "seq_length": 15},
}
everstep.train(model=model, data=data, loss=loss, config=job)
