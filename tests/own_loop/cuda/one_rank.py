"""One TP rank's model on an emulated GPU, without a job around it."""

import torch
from dense import optimizer_for

from everstep.ntp.layout.geometry import full_layout, with_active
from everstep.ntp.uneven.model.layers import build_chunk
from everstep.ntp.uneven.model.measure import FakeGroup
from everstep.ntp.uneven.model.slot import Slot
from everstep.trainer.config.run import RunConfig
from everstep.trainer.own_loop.model.metadata import model_metadata
from everstep.trainer.own_loop.model.provider import definition_of
from everstep.trainer.own_loop.model.request import request_of
from everstep.trainer.own_loop.step.initial_weights import initialize
from everstep.trainer.own_loop.step.layout_switch import model_numerics
from everstep.trainer.own_loop.step.shard_state import ShardState
from tests.support.launcher import SMALL_JOB


def job_with_metadata(model):
    """The configuration of a job with this `model` in bfloat16, and the description of the model.

    Call it in pytest's own process, since models are measured without a GPU.
    """
    train = SMALL_JOB["train"] | {"dtype": "bfloat16"}
    config = RunConfig.model_validate({"model": model, "train": train})
    return config, model_metadata(config)


def first_rank(config, description, tensor=1, active=(0,)):
    """The model of rank 0 in a replica of `tensor` ranks, of which the `active` ones are left."""
    layout = with_active(full_layout(description.counts, tensor, 1).replicas[0], active)
    numerics = model_numerics(config)
    state = ShardState(description.tensors, layout, 0, numerics.dtype, torch.device("cuda"))
    initialize(state, 0, 0.02, description.layers)
    slot = Slot.of(layout.shards, 0, FakeGroup(len(active)))
    model = build_chunk(definition_of(request_of(config)), numerics, slot)
    optimizer_for(state, [model], numerics.dtype)
    return model


def losses_of(model):
    tokens = torch.arange(16, device="cuda")[None]
    return model(tokens, None, None, labels=tokens)
