"""Finds the script's own code in a model: its modules, its hooks, and its patches of Megatron's."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import chain
from types import FunctionType, MethodType
from typing import Any, Final

from torch import nn

from everstep.trainer.hooks import hooks

_LIBRARIES: Final = frozenset(
    {"megatron", "everstep", "torch", "numpy", "triton", "einops", "apex", "transformer_engine"}
    | {"flash_attn", "mamba_ssm", "causal_conv1d", "fla", "deep_ep", "typing_extensions"}
    | sys.stdlib_module_names
)
"""The packages whose variables are too many to copy before every step."""
HOOKS: Final = ("_forward_pre_hooks", "_forward_hooks", "_backward_pre_hooks", "_backward_hooks")
_OF_CONFIG: Final = ("activation_func", "finalize_model_grads_func", "grad_scale_func")
_FUNCTIONS: Final = (FunctionType, MethodType, partial)


def is_own(code: Any) -> bool:
    """Return whether a class or a callable, or a function that it decorates, is the script's."""
    if isinstance(code, partial):
        return is_own(code.func)
    if isinstance(code, MethodType):
        return is_own(code.__func__)
    if isinstance(code, FunctionType):
        is_library = str(code.__globals__.get("__name__")).partition(".")[0] in _LIBRARIES
        return not is_library or is_own(vars(code).get("__wrapped__"))
    kind = code if isinstance(code, type) else type(code)
    return str(kind.__module__).partition(".")[0] not in _LIBRARIES


class OwnCode:
    """The script's `functions` that the passes of `model` run, and the `modules` that have some."""

    def __init__(self, model: Sequence[nn.Module]) -> None:
        modules = [module for chunk in model for module in chunk.modules()]
        kinds = {type(module) for module in modules}
        # Some parts of a layer, such as the dispatcher of tokens to experts, are no modules.
        held = {type(it) for module in modules for it in vars(module).values()}
        kinds |= {it for it in held if str(it.__module__).startswith("megatron.")}
        of_kind = {kind: [*_methods_of(kind)] for kind in kinds}
        given = {module: [*_given_to(module)] for module in modules}
        found = chain(_around(model, kinds), *of_kind.values(), *given.values())
        self.with_megatrons = [*{id(it): it for it in found}.values()]
        """All functions that were found, since a fork has its own among Megatron's."""
        self.functions = [*filter(is_own, self.with_megatrons)]
        own = {kind for kind, methods in of_kind.items() if any(map(is_own, methods))}
        self.modules = [it for it in modules if type(it) in own or any(map(is_own, given[it]))]

    @property
    def exists(self) -> bool:
        """Whether a replay would run any code of the script."""
        return bool(self.functions) or hooks.is_changed_by_script("get_forward_backward_func")


def _methods_of(kind: type) -> Iterator[object]:
    for base in kind.__mro__:
        yield from (it for it in vars(base).values() if isinstance(it, _FUNCTIONS))


def _given_to(module: nn.Module) -> Iterator[object]:
    """Yield the hooks of a module and of its parameters, and its attributes that are functions."""
    for name in HOOKS:
        yield from vars(module)[name].values()
    for weight in filter(lambda it: it is not None, module._parameters.values()):
        for name in "_backward_hooks", "_post_accumulate_grad_hooks":
            yield from (getattr(weight, name, None) or {}).values()
    for name, value in vars(module).items():
        if isinstance(value, _FUNCTIONS) and "init" not in name:
            yield value


def _around(model: Sequence[Any], kinds: set[type]) -> Iterator[object]:
    """Yield torch's global hooks, the config's functions, and those that `kinds` can call."""
    for name in HOOKS:
        yield from vars(nn.modules.module)[f"_global{name}"].values()
    yield from (getattr(model[0].config, name, None) for name in _OF_CONFIG)
    for home in {base.__module__ for kind in kinds for base in kind.__mro__}:
        if home.startswith("megatron.") and home in sys.modules:
            yield from (it for it in vars(sys.modules[home]).values() if type(it) is FunctionType)
