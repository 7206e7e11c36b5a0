"""Finds what a fork or a script has added to the state dicts of modules and optimizers.

A snapshot copies stock Megatron's state from the live tensors. Each class here stands for the rest
of one object's state dict, and has an empty state in stock Megatron. A fork edits Megatron's own
classes, so only a call shows whether there is such a rest.
"""

from __future__ import annotations

import dis
import inspect
import os
from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, suppress
from functools import cache, partial, reduce
from itertools import chain
from operator import getitem
from typing import Any, Final
from unittest.mock import patch

import torch
from torch import Tensor, nn

from everstep.trainer.features.snapshots.shards.plain_values import to_plain
from everstep.trainer.hooks import origins

PLAIN: Final = (bool, int, float, str, tuple, type(None))
"""The types of the entries in stock Megatron's parameter groups, besides tensors."""
_LIBRARIES: Final = ("transformer_engine.", "modelopt.", "apex.")
_OF_SCALERS: Final = ("scale", "growth_tracker", "hysteresis_tracker")

_Path = tuple[Any, ...]
"""The keys that lead to a value in nested dicts and lists."""


class Addition(ABC):
    """The part of an object's state that stock Megatron does not have."""

    is_scripts = False
    """Whether the script's own code makes the state dict, which may then grow at any step."""

    @abstractmethod
    def state_dict(self) -> dict[Any, Any]:
        """Return the added entries."""

    @abstractmethod
    def load_state_dict(self, state: dict[Any, Any], /) -> None:
        """Restore the added entries, and leave the others as they are."""


def is_scripts(function: object) -> bool:
    """Return whether a method or hook comes neither from Megatron nor from its libraries."""
    module = getattr(function, "__globals__", {}).get("__name__", "")
    return (
        function is not None and not module.startswith(_LIBRARIES) and origins.is_scripts(function)
    )


def trusting_extra_state() -> AbstractContextManager[Any]:
    """Let Transformer Engine load its own pickles.

    They come from a snapshot's index, which either had the job's signature or was read from --save.
    """
    return patch.dict(os.environ, NVTE_ALLOW_UNSAFE_PICKLE_EXTRA_STATE="1")


def of_modules(modules: Mapping[str, nn.Module], *, has_fsdp: bool) -> dict[str, Addition]:
    """Return the possible additions of the modules that make their state dicts in their own way."""
    found: dict[str, Addition] = {}
    for name, module in modules.items():
        # Megatron's wrappers only pass the call on, and FSDP swaps all parameters when it sees one.
        spares_megatron = has_fsdp or "module" in module._modules
        for method in "state_dict", "state_dict_for_save_checkpoint", "sharded_state_dict":
            own = _own_functions(module, method)
            if (by_script := any(map(is_scripts, own))) or (own and not spares_megatron):
                found[f"the {method} of {name}"] = ModuleEntries(module, method, by_script)
    return found


def of_optimizer(optimizer: Any, name: str = "the optimizer") -> dict[str, Addition]:
    """Return the possible additions of an optimizer and those within it, the innermost first."""
    found: dict[str, Addition] = {}
    if optimizer is None or getattr(optimizer, "is_stub_optimizer", False):
        return found
    if chained := _chained(optimizer):
        for number, each in enumerate(chained):
            found |= of_optimizer(each, f"part {number} of {name}")
    else:
        inner = optimizer.optimizer
        found[f"the groups of {name}"] = _LooseEntries(inner)
        if not _has_torchs_entries(inner):
            found[f"the {type(inner).__name__} in {name}"] = OptimizerEntries(inner)
    return found | {f"the state_dict of {name}": OptimizerEntries(optimizer)}


class Attributes(Addition):
    """Some attributes of an object, such as the counters that a fork keeps in `args`."""

    def __init__(self, owner: object, names: frozenset[str]) -> None:
        self._held = vars(owner)
        self._names = sorted(names)

    def state_dict(self) -> dict[str, Any]:
        return {name: self._held[name] for name in self._names if name in self._held}

    def load_state_dict(self, state: dict[str, Any], /) -> None:
        self._held.update(state)


class ModuleEntries(Addition):
    """The entries from a module's `method` other than parameters, buffers and extra states."""

    def __init__(self, module: nn.Module, method: str, by_script: bool) -> None:
        self._module = module
        self._method = method
        # Every tensor-parallel layer needs its own sharded_state_dict, so that is no sign of state.
        self.is_scripts = by_script and method != "sharded_state_dict"

    def state_dict(self) -> dict[str, Any]:
        # The call comes first, because it may replace tensors.
        entries = self._entries()
        known: dict[str, Tensor] = dict(self._module.named_parameters(remove_duplicate=False))
        for prefix, module in self._module.named_modules(remove_duplicate=False):
            for key, buffer in module.named_buffers(prefix, recurse=False):
                if key.rpartition(".")[2] not in module._non_persistent_buffers_set:
                    known[key] = buffer
        memories = set(map(_memory_of, known.values()))
        return {
            key: value
            for key, value in entries.items()
            if key not in known and "_extra_state" not in key and not _is_within(value, memories)
        }

    @torch.no_grad()
    def load_state_dict(self, state: dict[str, Any], /) -> None:
        if self._method == "sharded_state_dict":
            # A distributed checkpoint is read into the tensors themselves.
            for key, live in self.state_dict().items():
                if isinstance(live, Tensor) and live.shape == getattr(state.get(key), "shape", 0):
                    live.copy_(state[key])
        with trusting_extra_state():
            self._module.load_state_dict(self._entries() | state, strict=False)

    def _entries(self) -> dict[str, Any]:
        make = getattr(self._module, self._method)
        if self._method != "sharded_state_dict":
            return dict(make(keep_vars=True) if _takes(make, "keep_vars") else make())
        from megatron.core import parallel_state

        replicas = parallel_state.get_data_parallel_group(with_context_parallel=True)
        sharded = make(metadata={"dp_cp_group": replicas})
        return {key: it.data if hasattr(it, "replica_id") else it for key, it in sharded.items()}


class OptimizerEntries(Addition):
    """The entries that one optimizer adds to its state dict, apart from those within it."""

    def __init__(self, optimizer: Any) -> None:
        self._optimizer = optimizer
        hooks = getattr(optimizer, "_optimizer_state_dict_post_hooks", {}).values()
        self.is_scripts = any(map(is_scripts, (optimizer.state_dict, *hooks)))

    def state_dict(self) -> dict[_Path, Any]:
        if chained := _chained(self._optimizer):
            with ExitStack() as hidden:
                for each in chained:
                    hidden.enter_context(patch.object(each, "state_dict", dict))
                return dict(_added_to_chain(self._optimizer.state_dict()))
        (inner,) = _innermost(self._optimizer)
        with ExitStack() as hidden:
            if inner is not self._optimizer:
                # Transformer Engine's method would copy the whole state to float32.
                torchs = partial(torch.optim.Optimizer.state_dict, inner)
                hidden.enter_context(patch.object(inner, "state_dict", torchs))
            return dict(_added(self._optimizer.state_dict(), inner))

    def load_state_dict(self, state: dict[_Path, Any], /) -> None:
        before = [
            (inner, bool(inner.state), [dict(group) for group in inner.param_groups])
            for inner in _innermost(self._optimizer)
        ]
        with ExitStack() as hidden:
            for inner, had_state, _ in before:
                is_engines = type(inner).__module__.startswith("transformer_engine.")
                if is_engines and had_state and inner is not self._optimizer:
                    # Its state is loaded already, and Transformer Engine would allocate it again.
                    torchs = partial(torch.optim.Optimizer.state_dict, inner)
                    hidden.enter_context(patch.object(inner, "state_dict", torchs))
                    hidden.enter_context(patch.object(inner, "load_state_dict", lambda _: None))
            whole = self._optimizer.state_dict()
            for (*parents, key), value in state.items():
                holder = reduce(getitem, parents, whole)
                if isinstance(holder, list):
                    holder[key : key + 1] = [value]
                else:
                    holder[key] = value
            self._optimizer.load_state_dict(whole)
        # Megatron mixes up groups that look alike, and allocates state for a checkpoint to fill.
        for inner, had_state, groups in before:
            for group, values in zip(inner.param_groups, groups, strict=True):
                group.clear()
                group.update(values)
            if not had_state:
                inner.state.clear()


class _LooseEntries(Addition):
    """The containers in a torch optimizer's groups, and its state that belongs to no parameter."""

    def __init__(self, optimizer: Any) -> None:
        self._optimizer = optimizer

    def state_dict(self) -> dict[_Path, Any]:
        state = self._optimizer.state
        found: dict[_Path, Any] = {(None, k): v for k, v in state.items() if isinstance(k, str)}
        for number, group in enumerate(self._optimizer.param_groups):
            found |= {(number, k): v for k, v in group.items() if self._is_state(k, v)}
        return found

    def load_state_dict(self, state: dict[_Path, Any], /) -> None:
        optimizer = self._optimizer
        for (number, key), value in state.items():
            (optimizer.state if number is None else optimizer.param_groups[number])[key] = value

    def _is_state(self, key: str, value: Any) -> bool:
        if key in ("params", "param_names", "betas") or callable(value):
            return False
        if type(value) in PLAIN or isinstance(value, Tensor | torch.dtype):
            return False
        with suppress(TypeError):
            to_plain(value, [])
            return True
        # An argument of the constructor, such as a process group, is the same at every start.
        return value is not self._optimizer.defaults.get(key)


def _chained(optimizer: Any) -> list[Any]:
    of_mimo = getattr(optimizer, "_active_optimizers", ())
    return list(of_mimo or getattr(optimizer, "chained_optimizers", ()))


def _innermost(optimizer: Any) -> list[Any]:
    if isinstance(optimizer, torch.optim.Optimizer):
        return [optimizer]
    if chained := _chained(optimizer):
        return list(chain(*map(_innermost, chained)))
    return [] if getattr(optimizer, "is_stub_optimizer", False) else [optimizer.optimizer]


def _has_torchs_entries(inner: Any) -> bool:
    is_known = getattr(inner.state_dict, "__module__", "").startswith(("torch.", *_LIBRARIES))
    has_hooks = getattr(inner, "_optimizer_state_dict_post_hooks", None)
    return is_known and not has_hooks and not is_scripts(inner.state_dict)


def _added(entries: Any, inner: Any, *path: Any) -> Iterator[tuple[_Path, Any]]:
    """Yield the entries of an optimizer's state dict that neither Megatron nor torch has made."""

    def beyond(known: Any, found: Any, *place: Any) -> Iterator[tuple[_Path, Any]]:
        return (((*path, *place, key), found[key]) for key in found if key not in known)

    for key, value in entries.items():
        if key == "optimizer":
            yield from _added(value, inner, *path, key)
        elif key == "grad_scaler":
            yield from beyond(_OF_SCALERS, value, key)
        elif key == "param_groups":
            for number, (live, group) in enumerate(zip(inner.param_groups, value, strict=True)):
                yield from beyond({*live, "step"}, group, key, number)
        elif key == "state":
            weights = [weight for group in inner.param_groups for weight in group["params"]]
            yield from beyond({*range(len(weights)), *inner.state}, value, key)
            for number, weight in enumerate(weights):
                yield from beyond(inner.state.get(weight, ()), value.get(number, ()), key, number)
        elif key != "fp32_from_fp16_params":
            yield (*path, key), value


def _added_to_chain(entries: Any) -> Iterator[tuple[_Path, Any]]:
    """Yield the entries of a chain's state dict, in which those of its parts are empty."""
    for key, value in entries.items() if isinstance(entries, dict) else enumerate(entries):
        parts = value if isinstance(value, list) and value else [value]
        if isinstance(entries, list) and isinstance(value, dict):
            yield from (((key, inner), each) for inner, each in value.items())
        elif not all(part is None or (isinstance(part, dict) and not part) for part in parts):
            yield (key,), value


def _own_functions(module: nn.Module, method: str) -> list[Any]:
    """Return the overrides and hooks that may add entries to the result of a module's `method`."""
    if method == "state_dict":
        bound = {name: getattr(module, name) for name in (method, "_save_to_state_dict")}
        own = [it for name, it in bound.items() if _unbound(it) is not getattr(nn.Module, name)]
        return [*own, *module._state_dict_hooks.values()]
    if (function := getattr(module, method, None)) is None:
        return []
    if is_scripts(function):
        return [function]
    # Most of Megatron's modules have these methods, and some copy or gather weights in them. One
    # that saves more than the state dict must name a plain tensor, or something that a load sets.
    loaders = _unbound(module._load_from_state_dict), _unbound(module.load_state_dict)
    loose = {*chain(*map(_assigned_by, loaders)), *module._non_persistent_buffers_set}
    names = getattr(getattr(inspect.unwrap(function), "__code__", None), "co_names", ())
    if any(n in loose or isinstance(vars(module).get(n), Tensor) for n in names):
        return [function]
    return []


@cache
def _assigned_by(function: Any) -> frozenset[str]:
    is_own = inspect.isfunction(function) and function.__module__.startswith("megatron.")
    instructions = dis.get_instructions(function) if is_own else ()
    return frozenset(it.argval for it in instructions if it.opname == "STORE_ATTR") - {"data"}


def _unbound(method: Any) -> Any:
    return getattr(method, "__func__", method)


def _takes(function: Any, name: str) -> bool:
    parameters = inspect.signature(function).parameters.values()
    return any(it.name == name or it.kind is it.VAR_KEYWORD for it in parameters)


def _is_within(value: Any, memories: set[int]) -> bool:
    """Return whether a value has nothing but views of the tensors in `memories`."""
    if isinstance(value, Mapping) and value:
        return all("_extra_state" in str(k) or _is_within(v, memories) for k, v in value.items())
    return isinstance(value, Tensor) and _memory_of(value) in memories


def _memory_of(tensor: Tensor) -> int:
    """Return the address of a tensor's storage, or 0 if it is quantized and has none."""
    local = getattr(tensor, "_local_tensor", tensor).data
    return local.untyped_storage().data_ptr() if type(local) is Tensor else 0
