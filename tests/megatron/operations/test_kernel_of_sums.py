"""The Triton kernel that sums the optimizer's state, as far as it can be tested without a GPU."""

import os
import subprocess
import sys

import pytest

INTERPRETED = """
import torch
from everstep.trainer.emulator import bit_sums as emulated
from everstep.trainer.megatron_loop.adapter.sums.bit_sums import CHUNK, Layout

dtypes = torch.float32, torch.bfloat16, torch.uint8
cuts = (2, 1), (37, 0), (40, 3), (CHUNK + 9, 1)
tensors = [(50 * torch.randn(n)).to(it)[first:] for n, first in cuts for it in dtypes]
values = (layout := Layout(tensors, "cpu")).sum(tensors).values
emulated.launch(layout, tensors, expected := torch.empty_like(values))
assert len(values) == 15 and values.equal(expected), (values, expected)
"""
COMPILED = """
import triton
from triton.backends.compiler import GPUTarget
from everstep.trainer.megatron_loop.adapter.sums import kernel

for word in kernel.WORDS.values():
    constants = {"word": word, "block": kernel.BLOCK}
    signature = {"table": "*i64", "sums": "*i64"} | dict.fromkeys(constants, "constexpr")
    source = triton.compiler.ASTSource(kernel.sum_chunks, signature, constants)
    built = triton.compile(source, GPUTarget("cuda", 90, 32), {"num_warps": kernel.WARPS})
    assert built.asm["cubin"] and "ld.global.v4.b32" in built.asm["ptx"]
"""


def run_with_triton(program, **variables):
    subprocess.run([sys.executable, "-c", program], env=os.environ | variables, check=True)


def test_the_real_kernel_has_the_emulated_ones_results_in_tritons_interpreter():
    run_with_triton(INTERPRETED, TRITON_INTERPRET="1")


@pytest.mark.chaos
def test_the_real_kernel_loads_vectors_on_an_h100(tmp_path):
    run_with_triton(COMPILED, TRITON_CACHE_DIR=str(tmp_path))
