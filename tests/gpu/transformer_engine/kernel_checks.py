"""Shared helpers for the tests of the emulated Transformer Engine kernels."""

import functools
import importlib
import inspect
import tempfile
from pathlib import Path

import torch
import torch.distributed as dist

from tests.emulator import forking

# The largest error, relative to the largest value expected.
TOLERANCES = {torch.float32: 1e-5, torch.bfloat16: 2e-2}


def on_gpu(test, gpus=1):
    """Run a test on an emulated GPU, with `transformer_engine.pytorch` as its first argument.

    pytest's own process has no GPU, and cannot import Transformer Engine.
    """
    module = f"tests.gpu.transformer_engine.{Path(inspect.getfile(test)).stem}"

    @functools.wraps(test)
    def forked(**parameters):
        run = _run if gpus == 1 else _run_on_every_gpu
        forking.call(run, module, test.__name__, parameters, gpus=gpus, transformer_engine=True)

    _, *others = inspect.signature(test).parameters.values()
    forked.__signature__ = inspect.Signature(others)
    return forked


def on_two_gpus(test):
    """Like `on_gpu`, in both ranks of a process group. They draw the same random numbers."""
    return on_gpu(test, gpus=2)


def _run(module, name, parameters):
    test = getattr(importlib.import_module(module), name).__wrapped__
    torch.manual_seed(0)
    test(importlib.import_module("transformer_engine.pytorch"), **parameters)


def _run_on_every_gpu(*test):
    ranks = torch.cuda.device_count()
    with tempfile.TemporaryDirectory() as folder:
        arguments = ranks, f"file://{folder}/store", test
        torch.multiprocessing.start_processes(_run_rank, arguments, ranks, start_method="fork")


def _run_rank(rank, ranks, store, test):
    torch.cuda.set_device(rank)
    dist.init_process_group("nccl", store, rank=rank, world_size=ranks)
    _run(*test)
    dist.barrier()


def random(*shape, dtype=torch.float32):
    return torch.randn(shape).to("cuda", dtype).requires_grad_()


def randomized(module):
    """Biases start at zero and gains at one, which would hide mistakes."""
    with torch.no_grad():
        for each in module.parameters():
            each.copy_(torch.randn(each.shape))
    return module


def assert_close(actual, expected, dtype=None):
    expected = expected.detach().cpu().double()
    bound = TOLERANCES[dtype or actual.dtype] * expected.abs().max().item()
    torch.testing.assert_close(actual.detach().cpu().double(), expected, rtol=0, atol=bound)


def assert_same_function(output, inputs, oracle):
    """Compare `output` and its gradients with those of `oracle`, on the CPU in float64."""
    copies = [each.detach().cpu().double().requires_grad_() for each in inputs]
    expected = oracle(*copies)
    assert_close(output, expected)

    grad = torch.randn(output.shape).to(output.dtype)
    output.backward(grad.cuda())
    expected.backward(grad.double())
    for each, copy in zip(inputs, copies, strict=True):
        assert_close(each.grad, copy.grad)
