"""Installs each part of the emulator when the package that it patches is imported."""

from __future__ import annotations

import os
from importlib import import_module
from typing import Any

from everstep.trainer.tools.emulator import missing
from everstep.trainer.tools.emulator.imports import EARLIER_LOOP, after_import, before_import


def install() -> None:
    """Give this process the GPUs that its environment asks for, once it imports torch."""
    install_device()
    install_stand_ins()


def install_device() -> None:
    """Add what a CUDA build of torch has, and a CPU build lacks."""
    _install_after("torch._C", "driver")
    _install_after("torch", "torch_python")
    _install_after("torch", "nccl.c10d")
    _install_after("torch", "graphs")
    # A kernel runs as it is launched, so this GPU would always seem to wait for its host.
    for timing in "everstep.trainer.features.hangs.own_time", f"{EARLIER_LOOP}.watch.own_time":
        after_import(timing, lambda it: vars(it).update(has_begun=lambda _: False))


def install_stand_ins() -> None:
    """Replace the kernels that are not torch's, and everstep's search for the hardware."""
    _install_after("torch", "recurrent")
    _install_after("torch", "start_costs")
    _install_after("torch", "bit_sums")
    _install_after("torch", "casts")
    _install_after("megatron.core", "megatron_kernels")
    before_import("transformer_engine", lambda: _install("engine"))
    after_import("everstep.trainer.launch.gpu_count", _count_gpus)
    # Tests of stored data run the releases that wrote it, and those up to 0.8.0 count them here.
    after_import("everstep.trainer.launch.preflight", _count_gpus)
    after_import("everstep.trainer.launch.preflight", _find_kernels)
    _shrink_burn_in()
    missing.install()


def _shrink_burn_in() -> None:
    """Let the tests of GPUs run their usual code, with only the arithmetic that suits a CPU."""

    def change(module: str, **values: object) -> None:
        after_import(f"everstep.trainer.burn_in.{module}", lambda it: vars(it).update(values))

    def shorten(checks: Any) -> None:
        checks.QUICK = checks.Thoroughness(products=10, memory=1 << 20, walks=2)
        checks.LONG = checks.Thoroughness(products=20, memory=1 << 20, walks=8)

    after_import("everstep.trainer.burn_in.checks", shorten)
    change("matmuls", LARGE=(160, 160, 256), DISTINCT=67)
    change("all_reduce", REPEATS=2)
    # An emulated GPU's speed only tells how busy the host is.
    change("findings", SLOWER=float("inf"))


def _install_after(module: str, part: str) -> None:
    after_import(module, lambda _: _install(part))


def _install(part: str) -> None:
    import_module(f"{__package__}.{part}").install()


def _count_gpus(gpu_count: Any) -> None:
    """everstep's launcher does not import torch. It would look for device files in /dev."""

    def count_accelerators() -> int:
        present = int(os.environ["EMULATED_GPUS"])
        visible = os.environ.get("CUDA_VISIBLE_DEVICES")
        return present if visible is None else min(present, len(visible.replace(",", " ").split()))

    # Shared GPUs have their own count.
    if not getattr(gpu_count.count_accelerators, "__module__", "").endswith(".sharing"):
        gpu_count.count_accelerators = count_accelerators


def _find_kernels(needs: Any) -> None:
    """Only Megatron can import the stand-ins of recurrent.py."""
    is_installed = needs._is_installed
    emulated = ("causal_conv1d", "fla", "mamba_ssm")
    needs._is_installed = lambda module: module in emulated or is_installed(module)
