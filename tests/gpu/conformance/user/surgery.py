"""Habits that change weights, moments or generators, as a flipped bit or a faulty GPU would."""

import random

import numpy as np
import pretrain_plain
import torch
from megatron.core.utils import unwrap_model
from megatron.training import training
from megatron.training.global_vars import get_train_state
from probe import ORDERS, before_forward


def clamps_its_weights(train):
    _after_updates(train, lambda model, _: _matrix(model).data.clamp_(-0.02, 0.02))


def prunes_its_smallest_weight(train):
    def prune(model, _):
        weights = _matrix(model).data.view(-1)
        weights[weights.abs().argmin()] = 0

    _after_updates(train, prune)


def negates_one_weight(train):
    _after_updates(train, torch.no_grad()(lambda model, _: _matrix(model)[0, 0].neg_()))


def shrinks_its_masters(train):
    def shrink(_, optimizer):
        for weight in optimizer.param_groups[0]["params"]:
            weight.data.mul_(0.999)

    _after_updates(train, shrink)


def resets_its_moments(train):
    def reset(_, optimizer):
        for state in optimizer.chained_optimizers[0].optimizer.state.values():
            state["exp_avg"].data.zero_()

    _after_updates(train, reset)


def evaluates_halved_weights(train):
    """As with a moving average, other weights are copied in and out."""

    def evaluate(step, data, model, *args, plain=training.evaluate, **kwargs):
        weight = _matrix(model[0]).data
        kept = weight.clone()
        weight.copy_(kept / 2)
        result = plain(step, data, model, *args, **kwargs)
        weight.copy_(kept)
        return result

    training.evaluate = evaluate
    train()


def seeds_each_microbatch(train):
    before_forward.append(lambda step, _: torch.cuda.manual_seed(step))
    train()


def scales_one_call_of_the_model(train):
    """The hook exists only during the script's own call, and causes a spike."""

    def forward_step(iterator, model, plain=pretrain_plain.forward_step):
        factor = 50 if get_train_state().iteration + 1 == ORDERS["spike"] else 1
        with unwrap_model(model).register_forward_hook(lambda *call: call[-1] * factor):
            return plain(iterator, model)

    pretrain_plain.forward_step = forward_step
    train()


def draws_noise_in_a_layer(train):
    from megatron.core.transformer.mlp import MLP

    own = np.random.default_rng(7)

    def forward(layer, *args, plain=MLP.forward, **kwargs):
        output, bias = plain(layer, *args, **kwargs)
        return output * (1 + (random.random() + own.random()) / 20), bias

    MLP.forward = forward
    train()


def _matrix(model):
    return unwrap_model(model).decoder.layers[0].mlp.linear_fc1.weight


def _after_updates(train, edit):
    def train_step(step, data, model, optimizer, *args, plain=training.train_step, **kwargs):
        result = plain(step, data, model, optimizer, *args, **kwargs)
        edit(model[0], optimizer)
        return result

    training.train_step = train_step
    train()
