"""Digests of the models and optimizers that a process has built, whichever library built them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any, Final
from weakref import WeakValueDictionary

import torch
import xxhash
from torch import Tensor
from torch.nn import Module

_CHUNK_ELEMENTS: Final = 1 << 26
_SAMPLED_ELEMENTS: Final = 16
_EMPTY: Final = xxhash.xxh3_64().hexdigest()
Digests = dict[str, str]


class Inventory:
    """The live modules and torch optimizers of this process, in the order of their creation."""

    def __init__(self) -> None:
        self._modules = WeakValueDictionary[int, Module]()
        self._optimizers = WeakValueDictionary[int, torch.optim.Optimizer]()
        torch.nn.modules.module.register_module_module_registration_hook(self._add_module)
        torch.nn.modules.module.register_module_parameter_registration_hook(self._add_module)

    def add_optimizer(self, optimizer: torch.optim.Optimizer) -> None:
        """Note a new optimizer."""
        self._optimizers[id(optimizer)] = optimizer

    def clear(self) -> None:
        """Forget what has been built so far."""
        self._modules.clear()
        self._optimizers.clear()

    @property
    def is_float32(self) -> bool:
        """Whether no weight has less precision than float32."""
        return all(weight.element_size() >= 4 for weight in self._weights().values())

    def digests(self, outermost: Any) -> tuple[Digests, Digests, Digests]:
        """Return the digests of the weights, of the optimizers' tensors, and of all other state.

        `outermost` is the optimizer that the loop calls, whose `state_dict` a fork may extend.
        """
        if torch.cuda.is_initialized():
            torch.cuda.synchronize()
        weights = self._weights()
        optimizer = dict(self._optimizer_state(weights))
        others = dict(self._module_state())
        known = {id(it) for it in (weights | optimizer).values() if isinstance(it, Tensor)}
        # Some of Megatron's optimizers only have a sharded state dict.
        with suppress(Exception):
            entries = _leaves("optimizer", outermost.state_dict())
            others |= {name: value for name, value in entries if id(value) not in known}
        return _digests(weights), _digests(optimizer), _digests(others)

    def _add_module(self, module: Module, *_: object) -> None:
        self._modules[id(module)] = module

    def _named_modules(self) -> Iterator[tuple[str, Module]]:
        """Yield the modules of all models, such as virtual stages, with a prefix for names."""
        modules = [*self._modules.values()]
        inner = {id(child) for module in modules for child in module.children()}
        roots = [it for it in modules if id(it) not in inner and [*it.parameters()]]
        for number, root in enumerate(roots):
            for path, module in root.named_modules(prefix=f"model{number}" if number else ""):
                yield (
                    "".join(f"{it}." for it in path.split(".") if it not in ("", "module")),
                    module,
                )

    def _weights(self) -> dict[str, Tensor]:
        return {
            prefix + name: weight
            for prefix, module in self._named_modules()
            for name, weight in module._parameters.items()
            if weight is not None
        }

    def _module_state(self) -> Iterator[tuple[str, Any]]:
        for prefix, module in self._named_modules():
            for name, buffer in module._buffers.items():
                if name not in module._non_persistent_buffers_set:
                    yield from _leaves(prefix + name, buffer)
            # Transformer Engine pickles its state, and equal values can give different bytes.
            has_extra = type(module).get_extra_state is not Module.get_extra_state
            if has_extra and not hasattr(module, "fp8_meta"):
                yield from _leaves(f"{prefix}_extra_state", module.get_extra_state())

    def _optimizer_state(self, weights: dict[str, Tensor]) -> Iterator[tuple[str, Any]]:
        names = {id(getattr(it, "main_param", it)): name for name, it in weights.items()}
        in_model = set(map(id, weights.values()))
        for number, optimizer in enumerate(self._optimizers.values()):
            for index, weight in enumerate(parameters_of(optimizer)):
                name = names.get(id(weight), f"optimizer{number}.parameter{index}")
                if id(weight) not in in_model:
                    yield f"{name}.main_param", weight
                yield from _leaves(name, optimizer.state.get(weight))


def parameters_of(optimizer: Any) -> list[Tensor]:
    """Return the tensors that an optimizer updates."""
    return [weight for group in optimizer.param_groups for weight in group["params"]]


def fingerprint(optimizer: Any) -> str:
    """Return a digest of a few elements of each weight, which is cheap enough for every step."""
    samples = [_elements(it)[:_SAMPLED_ELEMENTS].float() for it in parameters_of(optimizer)]
    return _digest(torch.cat([sample.to(samples[0].device) for sample in samples]))


def _leaves(name: str, value: Any) -> Iterator[tuple[str, Any]]:
    if isinstance(value, Mapping | list | tuple):
        for key, item in value.items() if isinstance(value, Mapping) else enumerate(value):
            if isinstance(key, str | int):
                yield from _leaves(f"{name}.{key}", item)
    elif isinstance(value, Tensor | int | float | str):
        yield name, value


def _digests(values: Mapping[str, Any]) -> Digests:
    # With FSDP, the moments of an empty shard exist only after a process's first update.
    digests = {name: _digest(value) for name, value in values.items()}
    return {name: digest for name, digest in digests.items() if digest != _EMPTY}


def _digest(value: Any) -> str:
    if isinstance(value, Tensor):
        value = _elements(value)
        if len(value) != 1 or value.is_complex():
            digest = xxhash.xxh3_64()
            for start in range(0, len(value), _CHUNK_ELEMENTS):
                chunk = value[start : start + _CHUNK_ELEMENTS].cpu().contiguous()
                digest.update(chunk.view(torch.uint8).numpy().data)
            return digest.hexdigest()
    # A resume may turn a counter from an int into a float or a tensor.
    return value if isinstance(value, str) else repr(float(value))


def _elements(tensor: Tensor) -> Tensor:
    """Return the values that this rank holds of a tensor, which may be sharded, FP8 or freed."""
    local: Tensor = getattr(tensor, "_local_tensor", tensor)
    if hasattr(local, "_quantizer"):
        local = local.dequantize()
    if local.is_meta or not local.untyped_storage().nbytes():
        return torch.zeros(0)
    return local.detach().flatten()
