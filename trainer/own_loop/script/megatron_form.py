"""Converts the arguments of Megatron-LM's and Bridge's `pretrain` to those of `everstep.train`."""

from __future__ import annotations

import inspect
import os
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from copy import copy
from functools import cache
from importlib.util import find_spec
from types import SimpleNamespace
from typing import Any, Final
from unittest.mock import patch

import torch
from torch.utils._pytree import tree_leaves

from everstep.ntp.layout.model_metadata import ModelRefused
from everstep.ntp.uneven.model.definition import FOR_GPUS, GPT_OPTIONS, UNDIVIDED
from everstep.trainer.own_loop.script.whole_model import alone

EVENTS: Final = ("on_train_step_end", "on_eval_end", "on_train_end")
_ONE_RANK: Final = {
    **UNDIVIDED,
    "tensor_model_parallel_size": 1,
    "tensor_parallel_num_weight_shards": None,
    "expert_tensor_parallel_size": 1,
    "expert_tensor_parallel_num_weight_shards": None,
    "microbatch_group_size_per_vp_stage": 1,
    "decoder_first_pipeline_num_layers": None,
    "decoder_last_pipeline_num_layers": None,
    "sequence_parallel": False,
    "overlap_p2p_comm": False,
}


def assign(target: Any, values: Mapping[str, Any]) -> None:
    """Set each attribute in `values` that `target` already has."""
    for name, value in values.items():
        if hasattr(target, name):
            setattr(target, name, value)


def fit_to_packages(given: Any, notes: list[str]) -> None:
    """Switch arguments or a configuration to local layers if Transformer Engine is not
    installed."""
    if find_spec("transformer_engine") is not None:
        return
    if given.fp8:
        raise ModelRefused(
            "--fp8-format: FP8 needs Transformer Engine. Install it, or remove the flag."
        )
    if given.transformer_impl != "local":
        notes.append(
            "Transformer Engine is not installed, so megatron-core's local layers are used."
        )
    local = {"transformer_impl": "local", "gradient_accumulation_fusion": False}
    assign(given, {**FOR_GPUS, **local, "no_persist_layer_norm": True})


def world_size(least: int) -> int:
    """Return WORLD_SIZE from the environment, after setting it to `least` if it is 0.

    Raises ModelRefused unless it is a multiple of `least`, the smallest size that fits the model's
    parallel sizes.
    """
    size = int(os.environ["WORLD_SIZE"]) or least
    if size % least:
        raise ModelRefused(
            f"--nproc-per-node x --nnodes is {size}, but the parallel sizes need a multiple of "
            f"{least} workers. Change the number of workers or the parallel sizes."
        )
    os.environ["WORLD_SIZE"] = str(size)
    return size


def is_usual_spec(spec: Any) -> bool:
    """Return whether `spec` is a stock Bridge layer spec, which always uses Transformer Engine."""
    usual = ("default_layer_spec", "transformer_engine_layer_spec", "get_gpt_decoder_block_spec")
    return getattr(getattr(spec, "func", spec), "__name__", "") in usual


def provider_of(build: Callable[[], Any], *sources: Any) -> Callable[[], Any]:
    """Return a model provider for the model that `build` creates.

    `sources` are the arguments and configurations that `build` reads. Their parallel sizes are
    reset to those of a single rank.
    """
    # Read the vocabulary size first, because its padding depends on the TP degree.
    vocabulary = _arguments_of(build)["vocab_size"]
    for source in sources:
        assign(source, _ONE_RANK)

    @cache
    def arguments(implementation: str) -> dict[str, Any]:
        with ExitStack() as stack:
            for source in sources:
                stack.enter_context(patch.dict(vars(source), transformer_impl=implementation))
            return _arguments_of(build)

    def spec(config: Any) -> Any:
        return arguments(config.transformer_impl).get("transformer_layer_spec")

    def provide() -> Any:
        given = arguments("local")
        config = copy(given["config"])
        names = given.keys() & {*GPT_OPTIONS, "hybrid_layer_pattern"}
        vars(config).update({name: given[name] for name in names}, vocab_size=vocabulary)
        # A Megatron Bridge provider has this method, which was already called.
        config.provide = None
        return config, spec, getattr(config, "everstep_axes", None)

    return provide


def _arguments_of(build: Callable[[], Any]) -> dict[str, Any]:
    """Return the arguments that `build` passes to GPTModel or HybridModel. No model is built."""
    from megatron.core.models.gpt import GPTModel
    from megatron.core.models.hybrid.hybrid_model import HybridModel

    found: dict[str, Any] = {}
    signatures = {kind: inspect.signature(kind) for kind in (GPTModel, HybridModel)}

    def refuse(model: Any, *_: Any) -> Any:
        raise ModelRefused(
            f"The script's model is a {type(model).__name__} with its own changes, which "
            "everstep's loop would lose. Return an unmodified GPTModel, and put your modules in "
            "its layer spec."
        )

    def note(model: Any, *some: Any, **named: Any) -> None:
        bound = (signatures.get(type(model)) or refuse(model)).bind(*some, **named)
        bound.apply_defaults()
        found.update(bound.arguments)

    with ExitStack() as stack, alone():
        for kind in signatures:
            stack.enter_context(
                patch.multiple(kind, __init__=note, __getattr__=refuse, __setattr__=refuse)
            )
        if type(model := build()) not in signatures:
            refuse(model)
    if stack_spec := found.get("hybrid_stack_spec"):
        from megatron.core.models.hybrid import hybrid_layer_specs

        # The stock spec needs Transformer Engine, and a pattern without a spec gives the same
        # layers.
        if stack_spec != hybrid_layer_specs.hybrid_stack_spec:
            found["transformer_layer_spec"] = stack_spec
    return found


def builder_of(model: Any, groups: Any) -> Callable[[], Any]:
    """Return a function that builds the model of Megatron's ModelConfig."""
    if model.pre_wrap_hooks or model.post_wrap_hooks:
        raise ModelRefused("everstep's loop does not run the model's wrap hooks. Use a layer spec.")
    if getattr(model, "mtp_layer_spec", None):
        raise ModelRefused(
            "everstep's loop does not support mtp_layer_spec, because multi-token prediction "
            "repeats the last layer. Remove it."
        )
    return lambda: model.get_builder_cls()(model).build_model(groups, True, True, 0)


def data_of(provider: Callable[[list[int]], Any], train: Any, settings: Any) -> dict[str, Any]:
    """Convert a Megatron data set provider to the `data` and `valid` arguments of `everstep.train`.

    The provider is asked for as many samples as Megatron would ask for.
    """
    steps, valid = settings["train"]["steps"], settings["train"].get("valid_samples", 0)
    samples = train.train_samples or steps * settings["train"]["global_batch_size"]
    times = steps // settings["train"].get("valid_every", 1) + 1
    sets = cache(lambda: provider([samples, times * valid, valid]))
    return {"data": lambda: sets()[0], "valid": lambda: sets()[1]}


def loss_of(forward_step: Callable[[Any, Any], Any], *told: Any) -> Callable[[Any, Any], Any]:
    """Wrap Megatron's `forward_step` as a loss function for `everstep.train`.

    `told` are the objects, such as Megatron's arguments, from which the script reads its progress.
    Their iteration, consumed samples and microbatch size are updated before each call.
    """
    from megatron.core.rerun_state_machine import RerunStateMachine

    # This check would end the worker, but everstep first finds the cause of a numerical fault.
    RerunStateMachine.validate_result = lambda *_, **__: None

    def loss(model: Any, batch: Any) -> Any:
        for target in filter(None, told):
            vars(target).update(
                iteration=model.step,
                curr_iteration=model.step,
                consumed_train_samples=model.samples_before,
                micro_batch_size=len(tree_leaves(batch)[0]),
            )
        output, function = forward_step(iter([batch]), model)
        total, *counted, report = function(output)
        tokens = counted[0] if counted else output.shape[:2].numel()
        # Megatron takes two numbers for a sum and a count, and one for a mean.
        metrics = {
            name: value
            if isinstance(value, tuple) or value.numel() == 2
            else (value * tokens, tokens)
            for name, value in report.items()
        }
        return total if counted else total * tokens, tokens, metrics

    return loss


def on_step_of(callbacks: Any, steps: int) -> Callable[[Mapping[str, Any]], None] | None:
    """Return a per-step hook that calls a script's Megatron callbacks.

    Only callbacks for the end of a step, of an evaluation and of training are supported. Any other
    callback raises ModelRefused.
    """
    if callbacks is None:
        return None
    if others := sorted(filter(callbacks.has_callbacks, callbacks.events - {*EVENTS})):
        raise ModelRefused(
            f"Callbacks for {', '.join(others)} are not supported, because workers may be replaced "
            f"at any time. Use only {', '.join(EVENTS)}."
        )

    def on_step(result: Mapping[str, Any]) -> None:
        metrics = {name: torch.tensor(value) for name, value in result["metrics"].items()}
        valid = {n.removeprefix("valid "): metrics.pop(n) for n in [*metrics] if n[:6] == "valid "}
        done = result["step"] + 1
        state = SimpleNamespace(iteration=done, step=done)
        context = SimpleNamespace(
            user_state=callbacks.user_state,
            train_state=state,
            state=SimpleNamespace(train_state=state),
            loss_dict=metrics,
            total_loss_dict=valid,
            grad_norm=result["grad_norm"],
            skipped_iter=not result["grad_norm"] < torch.inf,
        )
        due = (True, result["valid_loss"] is not None, done == steps)
        for event, is_due in zip(EVENTS, due, strict=True):
            for callback in callbacks.list_callbacks(event) if is_due else ():
                callback(context)

    return on_step
