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
tensors = [(50 * torch.randn(n)).to(it)[1:] for n in (2, CHUNK + 9) for it in dtypes]
values = (layout := Layout(tensors, "cpu")).sum(tensors).values
emulated.launch(layout, tensors, expected := torch.empty_like(values))
assert len(values) == 9 and values.equal(expected), (values, expected)
"""
COMPILED = """
import triton
from triton.backends.compiler import GPUTarget
from everstep.trainer.megatron_loop.adapter.sums import bit_sums, kernel

for word in kernel.WORDS.values():
    constants = {"word": word, "longest": bit_sums.CHUNK, "block": kernel.BLOCK}
    signature = {"table": "*i64", "sums": "*i64"} | dict.fromkeys(constants, "constexpr")
    source = triton.compiler.ASTSource(kernel.sum_chunks, signature, constants)
    assert triton.compile(source, GPUTarget("cuda", 90, 32), {"num_warps": 8}).asm["cubin"]
"""


def run_with_triton(program, **variables):
    subprocess.run([sys.executable, "-c", program], env=os.environ | variables, check=True)


def test_the_real_kernel_has_the_emulated_ones_results_in_tritons_interpreter():
    run_with_triton(INTERPRETED, TRITON_INTERPRET="1")


@pytest.mark.chaos
def test_the_real_kernel_compiles_for_an_h100(tmp_path):
    run_with_triton(COMPILED, TRITON_CACHE_DIR=str(tmp_path))
