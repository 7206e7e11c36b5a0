"""torch.compile on emulated GPUs, for processes without TORCHDYNAMO_DISABLE.

Dynamo and AOTAutograd trace every function. There is no Triton, so Inductor compiles C++ for copies
on the host. A kernel takes seconds, so only forward graphs with a ReLU and static shapes
get one, which leaves the bits of --squared-relu unchanged. The others run operator by operator.
"""

import os
from collections import Counter

import torch
from torch.utils._python_dispatch import _disable_current_modes

from everstep.trainer.tools.emulator.imports import after_import

QUICK_TO_COMPILE = {
    "cpp.simdlen": 0,
    "cpp.vec_isa_ok": False,
    "cpp_cache_precompile_headers": False,
    "pattern_matcher": False,
}
COUNTS = Counter(graphs=0, launches=0)
"""The graphs that this process has traced, and its launches of Inductor's kernels."""


def install():
    torch._TorchCompileInductorWrapper.__call__ = _backend
    # Inductor's cache would ask an installed Triton for the driver.
    after_import("torch.utils._triton", lambda it: setattr(it, "triton_hash_with_backend", str))


def ask_pool():
    """Give Inductor's compiler processes a task, as a Triton kernel would."""
    from torch._inductor.async_compile import AsyncCompile

    assert AsyncCompile.process_pool().submit(os.getpid).result(200) != os.getpid()


def _backend(_wrapper, graph, inputs, **_):
    from torch._dynamo.backends.common import aot_autograd

    COUNTS["graphs"] += 1
    return aot_autograd(fw_compiler=_compile)(graph, inputs)


def _compile(graph, examples):
    from functorch.compile import make_boxed_func

    kernel = None

    def launch(*inputs):
        nonlocal kernel
        on_host = [tensor.detach().cpu() for tensor in inputs]
        if kernel is None:
            # AOTAutograd watches a graph's first run through a mode.
            with _disable_current_modes():
                kernel = torch._inductor.compile(graph, on_host, QUICK_TO_COMPILE)
        COUNTS["launches"] += 1
        return [tensor.cuda() for tensor in kernel(*on_host)]

    has_relu = any(node.target is torch.ops.aten.relu.default for node in graph.graph.nodes)
    is_static = all(isinstance(it, torch.Tensor) for it in examples)
    return make_boxed_func(launch if has_relu and is_static else graph.forward)
