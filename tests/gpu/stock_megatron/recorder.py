"""Watches Megatron's training loop in this process, through four of its functions.

Until training ends it launches nothing and never waits for the GPU, so it changes no bit and hides
no race. It does not depend on who started the process.
"""

import inspect
import os
from contextlib import nullcontext
from functools import wraps

import torch
from megatron.training import training
from megatron.training.training import unwrap_model

from tests.emulator.environment import level
from tests.gpu.stock_megatron import bridge
from tests.gpu.stock_megatron.results import TRACES, Rank, Step


class Recorder:
    """Make one before the script runs, and ask for its `result` afterwards."""

    def __init__(self):
        self._logged, self._traces, self._weights, self._optimizer_state = {}, {}, {}, {}
        self._between, self._peak_bytes, self._flops = {}, 0, 0.0
        self._has_traces = bool(os.environ.get(TRACES))
        self._traced = level().traced if self._has_traces else lambda: nullcontext([])
        _wrap("train", self._train)
        _wrap("checkpoint_and_decide_exit", self._end_step)
        _wrap("train_step", self._train_step)
        _wrap("training_log", self._training_log)
        if bridge.is_wanted():
            bridge.watch(_wrap, self)

    def result(self):
        steps = {
            number: Step(
                {name: float(value) for name, value in losses.items()},
                *(None if each is None else float(each) for each in metrics),
            )
            for number, (losses, *metrics) in self._logged.items()
        }
        return Rank(
            steps,
            self._weights,
            self._optimizer_state,
            self._traces if self._has_traces else None,
            self._between if self._has_traces else None,
            self._peak_bytes,
            self._flops,
        )

    def _train(self, call, model, optimizer, **_):
        """Megatron has gathered the weights of the last update when `train` returns or exits."""
        try:
            result = call()
        except SystemExit:
            self._copy_state(model, optimizer)
            raise
        self._copy_state(model, optimizer)
        return result

    def _train_step(self, call, iteration, **_):
        with self._traced() as self._traces[iteration + 1]:
            return call()

    def _training_log(self, call, iteration, loss_dict, grad_norm, learning_rate, loss_scale, **_):
        self._logged[iteration] = (dict(loss_dict), grad_norm, learning_rate, loss_scale)
        with self._traced() as self._between[iteration]:
            return call()

    def _end_step(self, call, iteration, num_floating_point_operations_so_far, **_):
        self._flops = num_floating_point_operations_so_far
        with self._traced() as operators:
            result = call()
        self._between[iteration] += operators
        self._peak_bytes = max(self._peak_bytes, torch.cuda.max_memory_allocated())
        return result

    def _copy_state(self, model, optimizer):
        for chunk in model:
            # Megatron-FSDP then gives the modules its shards, for parameters that have no memory.
            getattr(chunk, "synchronize_param_gather", lambda: None)()
        tensors = dict(_named_tensors(model))
        self._weights = _on_host(tensors.items())
        self._optimizer_state = _on_host(_optimizer_tensors(optimizer, tensors))


def _wrap(name, watcher, module=training):
    """Megatron's calls of `name` go to `watcher(call, **arguments)`, which must `call()`."""
    plain = getattr(module, name)
    signature = inspect.signature(plain)

    @wraps(plain)
    def watched(*args, **kwargs):
        return watcher(lambda: plain(*args, **kwargs), **signature.bind(*args, **kwargs).arguments)

    watched.everstep_observer = watched
    setattr(module, name, watched)


def _named_tensors(model):
    """Parameters and buffers. With virtual stages, a name begins with the number of its chunk."""
    for number, chunk in enumerate(unwrap_model(model)):
        prefix = f"chunk{number}" if len(model) > 1 else ""
        yield from chunk.named_parameters(prefix)
        yield from chunk.named_buffers(prefix)


def _optimizer_tensors(optimizer, tensors):
    """This rank's shards of master weights and moments, as `NAME:master` and `NAME:exp_avg`."""
    for part in _parts(optimizer):
        for name, tensor in tensors.items():
            if (master := _master_weight(part, tensor)) is not None:
                yield f"{name}:master", master
                for key, value in part.optimizer.state.get(master, {}).items():
                    if hasattr(value, "detach"):
                        yield f"{name}:{key}", value


def _parts(optimizer):
    """The layer-wise optimizer is a chain within a chain."""
    if hasattr(optimizer, "chained_optimizers"):
        for each in optimizer.chained_optimizers:
            yield from _parts(each)
    elif optimizer.optimizer is not None:
        yield optimizer


def _master_weight(part, parameter):
    """What this part of the optimizer updates for `parameter`, if anything."""
    groups = [group["params"] for group in part.optimizer.param_groups]
    if hasattr(part, "model_param_group_index_map"):
        place = part.model_param_group_index_map.get(parameter)
        return groups[place[0]][place[1]] if place else None
    candidates = parameter, getattr(parameter, "main_param", None)
    return next((each for group in groups for each in group if _is_among(each, candidates)), None)


def _is_among(tensor, others):
    return any(tensor is each for each in others)


def _on_host(named):
    """Of a tensor that FSDP shards, this rank's part."""
    local = ((name, getattr(tensor, "_local_tensor", tensor)) for name, tensor in named)
    return {name: _plain(tensor.detach()).to("cpu", copy=True) for name, tensor in local}


def _plain(tensor):
    """In float32, the values of a quantized tensor show any change of its bytes or scales."""
    is_quantized = hasattr(tensor, "_fp8_dtype") or hasattr(tensor, "_fp4_dtype")
    return tensor.dequantize(dtype=torch.float32) if is_quantized else tensor
