"""The Triton kernels that sum the state and compare casts, as far as no GPU is needed for that."""

import os
import subprocess
import sys

import pytest

INTERPRETED = """
import torch
from everstep.trainer.tools.emulator import bit_sums as emulated
from everstep.trainer.features.numerics.sums.bit_sums import CHUNK, Layout

dtypes = torch.float32, torch.bfloat16, torch.uint8
cuts = (2, 1), (37, 0), (40, 3), (CHUNK + 9, 1)
tensors = [(50 * torch.randn(n)).to(it)[first:] for n, first in cuts for it in dtypes]
values = (layout := Layout(tensors, "cpu")).sum()
emulated.launch(layout, tensors, expected := torch.empty_like(values))
assert len(values) == 15 and values.equal(expected), (values, expected)

from everstep.trainer.features.snapshots.training_state.casts import Table

# The interpreter does not round to bfloat16 as a GPU does.
masters = [torch.randn(n)[first:] for n, first in cuts]
pairs = [(it, torch.cat([it[:1], it]).half()[1:]) for it in masters]
(table := Table(pairs)).launch()
assert not table.differs
for number, element in (0, 0), (2, 36), (3, CHUNK - 1), (3, -1):
    pairs[number][1].view(torch.int16)[element] ^= 1
    (table := Table(pairs)).launch()
    assert table.differs, (number, element)
    pairs[number][1].view(torch.int16)[element] ^= 1
"""
COMPILED = """
import triton
from triton.backends.compiler import GPUTarget
from everstep.trainer.features.numerics.sums import kernel

for word in kernel.WORDS.values():
    constants = {"word": word, "block": kernel.BLOCK}
    signature = {"table": "*i64", "sums": "*i64"} | dict.fromkeys(constants, "constexpr")
    source = triton.compiler.ASTSource(kernel.sum_chunks, signature, constants)
    built = triton.compile(source, GPUTarget("cuda", 90, 32), {"num_warps": kernel.WARPS})
    assert built.asm["cubin"] and "ld.global.v4.b32" in built.asm["ptx"]

from everstep.trainer.features.snapshots.training_state import casts_kernel as kernel

for half, name in zip(kernel.HALVES.values(), ("bf16", "f16"), strict=True):
    constants = {"half": half, "block": kernel.BLOCK}
    signature = {"table": "*i64", "differs": "*i32"} | dict.fromkeys(constants, "constexpr")
    source = triton.compiler.ASTSource(kernel.compare, signature, constants)
    built = triton.compile(source, GPUTarget("cuda", 90, 32), {"num_warps": kernel.WARPS})
    assert built.asm["cubin"] and f"cvt.rn.{name}" in built.asm["ptx"]
"""


def run_with_triton(program, **variables):
    subprocess.run([sys.executable, "-c", program], env=os.environ | variables, check=True)


def test_the_real_kernels_have_the_right_results_in_tritons_interpreter():
    run_with_triton(INTERPRETED, TRITON_INTERPRET="1")


@pytest.mark.chaos
def test_the_real_kernels_load_vectors_and_round_to_nearest_on_an_h100(tmp_path):
    run_with_triton(COMPILED, TRITON_CACHE_DIR=str(tmp_path))
