"""Tells from the arguments of Transformer Engine's kernels which products they will compute.

Only a product with a known bound counts. That leaves out float32 and FP4 operands, FP8 outputs,
fused activations, and products that overlap with their own communication. The kernels for grouped
tensors, whose sizes only the GPU knows, and those of cuDNN are not seen at all.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor

from everstep.trainer.features.numerics.judging.product_proof import Accumulator
from everstep.trainer.features.numerics.products.operands import Operand, is_plain, operand_of

_NEUTRAL: Final = {
    "comm_overlap": None,
    "comm_type": None,
    "extra_output": None,
    "bulk_overlap": False,
    "alpha": 1.0,
}
_OUTPUT_TYPES: Final = {
    "kBFloat16": torch.bfloat16,
    "kFloat16": torch.float16,
    "kFloat32": torch.float32,
}


class Product(NamedTuple):
    """`left @ right.T`, plus a `bias` or, if it `accumulates`, plus what `out` holds."""

    left: Operand
    right: Operand
    out: Tensor | None
    """It is None if the kernel allocates its output."""
    bias: Tensor | None
    accumulates: bool
    accumulator: Accumulator
    role: str
    experts: int = 1
    """The number of products that the same kernel computes."""

    @property
    def kernel_flops(self) -> int:
        """An estimate of the whole kernel's work."""
        return 2 * self.experts * self.left.data.numel() * self.right.data.shape[0]


Choose = Callable[[list[int]], list[int]]
"""Returns the experts whose products to check, of those that have tokens."""
Reader = Callable[[Sequence[Any], Mapping[str, Any], Choose], list[Product]]


def _single(args: Sequence[Any], named: Mapping[str, Any], _choose: Choose) -> list[Product]:
    if len(args) != 16:
        return []
    out, quantizer, _, bias, _, has_gelu, _, is_backward, _, _, accumulates, is_split = args[4:]
    neutral = _NEUTRAL | {"beta": float(accumulates)}
    has_options = any(name not in neutral or neutral[name] != it for name, it in named.items())
    if has_gelu or quantizer is not None or has_options:
        return []
    # In the backward pass, a bias only asks for its gradient.
    return _product(args[:4], out, None if is_backward else bias, accumulates, is_split)


def _grouped(args: Sequence[Any], named: Mapping[str, Any], choose: Choose) -> list[Product]:
    if len(args) != 17 or named:
        return []
    all_a, transposes_a, all_b, transposes_b, outs, dtype, tokens, biases = args[:8]
    is_joined, gelu_inputs, is_backward, _, _, accumulates, is_split, _ = args[9:]
    if not outs or not tokens or outs[0].dtype is not _OUTPUT_TYPES.get(dtype.name):
        return []
    if is_joined and not is_plain(outs[0]):
        return []
    products, experts = [], [index for index, count in enumerate(tokens) if count]
    for expert in choose(experts):
        if gelu_inputs[expert].numel():
            return []
        first = sum(tokens[:expert])
        out = outs[0].flatten(0, -2)[first : first + tokens[expert]] if is_joined else outs[expert]
        bias = None if is_backward or not biases[expert].numel() else biases[expert]
        operands = all_a[expert], transposes_a, all_b[expert], transposes_b
        products += _product(operands, out, bias, accumulates, is_split)
    return [it._replace(experts=len(experts)) for it in products]


KERNELS: Final[dict[str, Reader]] = {"generic_gemm": _single, "te_general_grouped_gemm": _grouped}
"""The kernels' names in the extension, each with what reads its arguments."""


def _product(
    operands: Sequence[Any], out: Any, bias: Any, accumulates: bool, is_split: bool
) -> list[Product]:
    a, transposes_a, b, transposes_b = operands
    # cuBLAS stores matrices by columns, so its A is the right factor in torch's terms.
    left = operand_of(b, by_columns=transposes_b)
    right = operand_of(a, by_columns=not transposes_a)
    if left is None or right is None or not (left.data.numel() and right.data.numel()):
        return []
    shape = left.data.shape[0], right.data.shape[0]
    if out is not None:
        if not is_plain(out) or out.numel() != shape[0] * shape[1]:
            return []
        out = out.view(shape)
    if accumulates and (out is None or bias is not None):
        return []
    if bias is not None and not (is_plain(bias) and bias.shape == shape[1:]):
        return []
    fp8 = Accumulator.SPLIT_FP8 if is_split else Accumulator.FAST_FP8
    accumulator = Accumulator.WIDE if left.scales is None else fp8
    role = "weight gradient" if transposes_b else "output" if transposes_a else "input gradient"
    return [Product(left, right, out, bias, accumulates, accumulator, role)]
