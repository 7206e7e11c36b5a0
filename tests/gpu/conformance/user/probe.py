"""Records what the script trains on and which handlers run, and lets the scenario's events strike.

It knows nothing of everstep.
"""

import json
import os
import zlib

import torch
from first_lines import ORDERS, RECORD  # noqa: F401
from megatron.core import mpu

before_forward = []
"""Functions that get the iteration and the model before each microbatch of training."""


def rank():
    return int(os.environ["RANK"])


def ran(handler):
    append("handlers", f"{handler} on rank {rank()}")


def watched(iterator, model, finished):
    """Yield the batches of `iterator`, after `finished` iterations."""
    iteration = finished + model.training
    for function in before_forward if model.training else ():
        function(iteration, model)
    batch = next(iterator)
    shard = f"{mpu.get_pipeline_model_parallel_rank()}.{mpu.get_tensor_model_parallel_rank()}"
    weights = torch.cat([each.detach().flatten().float() for each in model.parameters()])
    append("passes", [model.training, iteration, _sum(batch["tokens"]), shard, _sum(weights)])
    yield batch


def _sum(tensor):
    return zlib.crc32(tensor.cpu().numpy().tobytes())


def append(name, value):
    with (RECORD / name).open("a") as file:
        file.write(json.dumps(value) + "\n")
