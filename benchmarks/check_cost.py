"""Count what the checks for wrong results add to a step of Llama 3 70B on each GPU.

    python -m benchmarks.check_cost

The job has TP4, PP8 and DP8, the distributed optimizer, and 32 microbatches of 8,192 tokens. Its
H100s are assumed to reach 400 TFLOP/s, or 550 in FP8, and 2.5 TB/s.

The check of matrix products runs on tensors without memory, at the real shapes, and a dispatch mode
counts each kernel's FLOPs and the bytes that it reads and writes. The other rows follow from the
sizes of what they read. Replays count with their whole budget, which a job without spikes leaves
unused. FLOPs and bytes are added as if they never overlapped. Counts say nothing about the gaps
between small kernels, so their number is given too.
"""

from __future__ import annotations

from collections.abc import Iterator
from random import Random
from statistics import mean
from typing import Any, Final, NamedTuple
from unittest.mock import patch

import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from benchmarks.lib.common import run_main
from everstep.trainer.features.numerics.judging.product_proof import Accumulator
from everstep.trainer.features.numerics.judging.trigger import STEPS_PER_RUN
from everstep.trainer.features.numerics.products import elements
from everstep.trainer.features.numerics.products.kernels import Product
from everstep.trainer.features.numerics.products.operands import Operand
from everstep.trainer.features.numerics.products.products import checks_per_step
from everstep.trainer.features.numerics.proofs import RAISED_SHARE, USUAL_SHARE

TOKENS, HIDDEN, LAYERS, MICROBATCHES, REPLICAS = 8192, 8192, 10, 32, 8
QUERIES, QKV, FFN = 2048, 2560, 7168
WEIGHTS: Final = (HIDDEN, QKV), (QUERIES, HIDDEN), (HIDDEN, 2 * FFN), (FFN, HIDDEN)
"""The inputs and outputs of a layer's matrices on one GPU."""
PARAMETERS: Final = LAYERS * sum(inputs * outputs for inputs, outputs in WEIGHTS)
STEP_FLOPS: Final = 6 * MICROBATCHES * TOKENS * (PARAMETERS + LAYERS * TOKENS * QUERIES)
BYTES_PER_SECOND, FLOAT32_FLOPS, BFLOAT16_FLOPS, FP8_FLOPS = 2.5e12, 40e12, 400e12, 550e12
TARGET: Final = 0.003


class Cost(NamedTuple):
    """The work of one check in one step."""

    size: float = 0.0
    flops: float = 0.0
    flop_seconds: float = 0.0
    kernels: float = 0.0

    @property
    def seconds(self) -> float:
        return self.size / BYTES_PER_SECOND + self.flop_seconds


class _Counter(TorchDispatchMode):
    cost = Cost()

    def __torch_dispatch__(self, operator: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = operator(*args, **(kwargs or {}))
        if not operator.is_view:
            is_gather = operator is torch.ops.aten.index_select.default
            touched = tree_leaves([result if is_gather else args, result])
            size = sum(it.nbytes for it in touched if isinstance(it, torch.Tensor))
            is_product = operator is torch.ops.aten.mm.default
            flops = 2 * result.numel() * args[0].shape[1] if is_product else 0
            rate = FLOAT32_FLOPS if result.dtype is torch.float32 else BFLOAT16_FLOPS
            self.cost = Cost(*map(sum, zip(self.cost, (size, flops, flops / rate, 1), strict=True)))
        return result


def _of_products(is_fp8: bool) -> Iterator[Cost]:
    """Yield the cost of checking each of a layer's twelve products."""

    def operand(rows: int, inner: int) -> Operand:
        if not is_fp8:
            return Operand(torch.empty(rows, inner, dtype=torch.bfloat16))
        data = torch.empty(rows, inner, dtype=torch.float8_e4m3fn)
        return Operand(data, torch.empty(rows, inner // 128), 128)

    signs = elements.Signs()
    for inputs, outputs in WEIGHTS:
        shapes = (TOKENS, outputs, inputs), (TOKENS, inputs, outputs), (outputs, inputs, TOKENS)
        for (rows, columns, inner), accumulates in zip(shapes, (False, False, True), strict=True):
            out = torch.empty(rows, columns, dtype=torch.float32 if accumulates else torch.bfloat16)
            factors = operand(rows, inner), operand(columns, inner)
            product = Product(*factors, out, None, accumulates, Accumulator.WIDE, "")
            for _ in range(2):  # The first check builds a matrix that the later ones reuse.
                counter = _Counter()  # type: ignore[no-untyped-call]
                with counter, patch.object(Random, "randrange", return_value=0):
                    elements.worst_element(elements.choose_tile(product, 1, Random()), out, signs)
            yield counter.cost


def costs(step_seconds: float, share: float, *, is_fp8: bool) -> dict[str, Cost]:
    """Return the cost of each check in one step."""
    with torch.device("meta"), patch.object(elements, "current_stream", lambda: None):
        each = list(_of_products(is_fp8))
    flops = 6 * TOKENS * PARAMETERS / LAYERS / len(each)
    checks = checks_per_step(share, len(each) * LAYERS * MICROBATCHES, flops)
    return {
        f"{checks:.0f} products": Cost(*(checks * mean(it) for it in zip(*each, strict=True))),
        "optimizer's state, twice": Cost(2 * 12 * PARAMETERS / REPLICAS),
        "norms, without Megatron's NaN check": Cost(4 * PARAMETERS),
        "one attention, if recomputed": Cost(2 * 2 * TOKENS * (QKV + QUERIES)),
        "replays, at most": Cost(0, STEP_FLOPS / STEPS_PER_RUN, step_seconds / STEPS_PER_RUN),
    }


def main() -> None:
    """Print the costs in bfloat16 and in FP8."""
    for name, rate in ("bfloat16", BFLOAT16_FLOPS), ("FP8", FP8_FLOPS):
        seconds = STEP_FLOPS / rate
        usual, raised = (
            costs(seconds, it, is_fp8=name == "FP8") for it in (USUAL_SHARE, RAISED_SHARE)
        )
        print(f"{f'{name}, {seconds:.1f} s per step':<38}{'GB':>6}{'TFLOP':>7}{'share':>9}")
        for check, cost in usual.items():
            kernels = f"  in {cost.kernels:.0f} kernels" if cost.kernels else ""
            counts = f"{cost.size / 1e9:6.1f}{cost.flops / 1e12:7.2f}"
            print(f"  {check:<36}{counts}{cost.seconds / seconds:9.3%}{kernels}")
        total, most = (sum(it.seconds for it in of.values()) / seconds for of in (usual, raised))
        verdict = "met" if total < TARGET else "missed"
        print(f"  {'all':<49}{total:9.3%}  target {TARGET:.1%}: {verdict}")
        print(f"  {'all, for a while after a wrong result':<49}{most:9.3%}")


if __name__ == "__main__":
    run_main(main)
