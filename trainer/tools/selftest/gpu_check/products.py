"""Tests the bound on the rounding of matrix products against this machine's kernels."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from importlib import import_module
from itertools import product as combinations
from multiprocessing.connection import Connection
from typing import Any, Final, NamedTuple
from unittest.mock import patch

import torch
from torch import Tensor

from everstep.elastic.protocol.proofs import Proof
from everstep.trainer.features.numerics.products.products import UNCHECKED_STEPS, Products
from everstep.trainer.tools.selftest.gpu_check import launchers, remedies
from everstep.trainer.tools.selftest.gpu_check.session import Row, Session, needs, promise
from everstep.trainer.tools.selftest.ranks import give

Shape = tuple[int, int, int]
"""A layer's tokens, inputs and outputs."""

SHAPES: Final = (4096, 8192, 2560), (128, 32768, 128), (32768, 128, 128), (256, 288, 160)
"""A large model's layer, two whose sums cuBLAS would split, and one with incomplete blocks."""
EMULATED_SHAPES: Final = ((64, 160, 96),)
RECIPES: Final = {
    "bfloat16": ("", ""),
    "float16": ("", ""),
    "FP8 with delayed scaling": ("DelayedScaling", "check_fp8_support"),
    "FP8 with current scaling": ("Float8CurrentScaling", "check_fp8_support"),
    "FP8 with block scaling": ("Float8BlockScaling", "check_fp8_block_scaling_support"),
    "MXFP8": ("MXFP8BlockScaling", "check_mxfp8_support"),
}
"""Transformer Engine's recipes, each with its function that says whether the GPU has it."""
_VALUES: Final[tuple[Callable[[Tensor], Tensor], ...]] = (torch.clone, torch.abs, lambda it: it**5)
"""Terms with mixed signs, terms whose errors all add up, and terms of very different sizes."""


class Trial(NamedTuple):
    """What the check has made of one recipe's products."""

    checked: int
    """It is 0 if the check has switched itself off, for a reason that is in the log."""
    largest_excess: float
    finds_error: bool


class _Unheard:
    share = 1.0

    def report(self, proof: Proof) -> None:
        """Do nothing, since `wait_for_proofs` returns it too."""


def rounding(session: Session) -> Iterator[Row]:
    """Check all products of single and grouped layers, and one with a planted error."""
    if not launchers.has_engine():
        yield needs("Transformer Engine", remedies.ENGINE)
        return
    shapes = EMULATED_SHAPES if session.machine.is_emulated else SHAPES
    for name, trial in session.ranks("products", _try_all, 1, shapes)[0].items():
        if trial is None:
            yield needs(f"support for {name}", remedies.FP4 if "MX" in name else remedies.FP8)
            continue
        figure = f"{trial.checked} products, at most {trial.largest_excess:.2f} of the bound"
        is_within = trial.checked > 0 and trial.largest_excess <= 1
        yield promise(f"{name} rounds within the bound", is_within, figure)
        yield promise(f"a planted error in {name} is proven", trial.finds_error)


def _try_all(parent: Connection, _rank: int, _size: int, _store: str, shapes: list[Shape]) -> None:
    give(parent, {name: try_recipe(name, shapes) for name in RECIPES})


def try_recipe(name: str, shapes: list[Shape]) -> Trial | None:
    """Return the trial of one of `RECIPES`, or None if the GPU or Transformer Engine lacks it."""
    recipe, support = RECIPES[name]
    fp8 = import_module("transformer_engine.pytorch.fp8")
    if recipe and not (hasattr(fp8, support) and hasattr(_recipes(), recipe)):
        return None
    if recipe and not getattr(fp8, support)()[0]:
        return None
    torch.manual_seed(0)
    with checking() as healthy:
        for shape, values, is_grouped in combinations(shapes, _VALUES, (False, True)):
            train_layer(name, shape, values, is_grouped=is_grouped)
            healthy.wait_for_proofs()

    extension = sys.modules["transformer_engine_torch"]
    kernel = extension.generic_gemm

    def spoiled(*args: Any, **named: Any) -> Any:
        result = kernel(*args, **named)
        result[0].view(-1)[5:6] += 4 * result[0].abs().max()
        return result

    with patch.object(extension, "generic_gemm", spoiled), checking() as faulty:
        train_layer(name, shapes[-1])
        finds_error = bool(faulty.wait_for_proofs())
    checked = 0 if healthy.has_failed else healthy.findings.count
    return Trial(checked, healthy.findings.largest_excess, finds_error)


@contextmanager
def checking() -> Iterator[Products]:
    """Check every product of the `with` block, outside a job."""
    products = Products(_Unheard())
    for step in range(UNCHECKED_STEPS):
        with products.sampled(step):
            pass
    with products.sampled(UNCHECKED_STEPS), products.all_checked():
        yield products


def train_layer(
    name: str,
    shape: Shape,
    values: Callable[[Tensor], Tensor] = torch.clone,
    *,
    is_grouped: bool = False,
) -> None:
    """Run two microbatches through a layer that adds up its weights' gradients, as in Megatron."""
    engine = import_module("transformer_engine.pytorch")
    tokens, inputs, outputs = shape
    dtype = torch.float16 if name == "float16" else torch.bfloat16
    recipe = getattr(_recipes(), RECIPES[name][0])() if RECIPES[name][0] else None

    def draw(*size: int) -> Tensor:
        return (values(torch.randn(size, device="cuda")) / 16).to(dtype)

    build = partial(engine.GroupedLinear, 3) if is_grouped else engine.Linear
    layer = build(inputs, outputs, params_dtype=dtype, fuse_wgrad_accumulation=True)
    for parameter in layer.parameters():
        parameter.data.copy_(draw(*parameter.shape))
        parameter.main_grad = torch.zeros_like(
            parameter, dtype=dtype if is_grouped else torch.float
        )
    experts = [[tokens // 2, 0, tokens // 2]] if is_grouped else []
    for _ in range(2):
        with engine.fp8_autocast(recipe is not None, fp8_recipe=recipe):
            output = layer(draw(tokens, inputs).requires_grad_(), *experts)
        output.backward(draw(tokens, outputs))


def _recipes() -> Any:
    return import_module("transformer_engine.common.recipe")
