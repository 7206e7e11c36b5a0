"""Replaces torch's CUDA kernels in a process that has loaded the stub driver."""

import ctypes
import os

from everstep.trainer.tools.emulator.imports import after_import

CYCLES_PER_SECOND = 2e9


def install():
    after_import("torch._C", lambda _: ctypes.PyDLL(os.environ["STUB_OPERATORS"]).install())
    after_import("torch", _replace_other_kernels)
    after_import(
        "everstep.trainer.burn_in.pair_rank", lambda it: setattr(it, "MESSAGE_BYTES", 1 << 20)
    )


def _replace_other_kernels(torch):
    """These have no kernel for the CPU. Attention takes its math path, as on the emulator."""
    torch.backends.cuda.enable_flash_sdp(False)
    torch.backends.cuda.enable_mem_efficient_sdp(False)
    torch.backends.cuda.enable_cudnn_sdp(False)
    torch.backends.cudnn.enabled = False
    if hasattr(torch.ops.aten, "_fused_rms_norm_backward"):
        norm = torch.ops.aten._fused_rms_norm.default
        torch.library.impl(norm.name(), "AutogradCUDA", norm.decompose)

    def sleep(cycles):
        stream = ctypes.c_void_p(torch.cuda.current_stream().cuda_stream)
        ctypes.CDLL(None).stub_sleep(stream, ctypes.c_double(cycles / CYCLES_PER_SECOND))

    torch._C._cuda_sleep = sleep
