"""A small attention layer of Transformer Engine, and its inputs."""

import itertools
import os

import torch

from tests.gpu.transformer_engine.kernel_checks import random

HEADS, GROUPS, WIDTH = 4, 2, 8


def attention(te, backend, **options):
    """Only one backend is allowed, so that a test cannot pass by falling back on the other."""
    for each in "fused", "unfused":
        os.environ[f"NVTE_{each.upper()}_ATTN"] = str(int(each == backend))
    return te.DotProductAttention(HEADS, WIDTH, num_gqa_groups=GROUPS, **options).cuda()


def inputs(*tokens):
    return [random(*tokens, n, WIDTH, dtype=torch.bfloat16) for n in (HEADS, GROUPS, GROUPS)]


def offsets(lengths):
    return torch.tensor([0, *itertools.accumulate(lengths)], dtype=torch.int32).cuda()
