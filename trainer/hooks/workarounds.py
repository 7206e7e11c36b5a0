"""Workarounds for errors of stock Megatron in some installations. None affects the numerics."""

from __future__ import annotations

from contextlib import suppress
from importlib.metadata import PackageNotFoundError, distribution
from pathlib import Path
from typing import Any, Final

import torch

from everstep.trainer.hooks.command_startup.sitecustomize import allow_paths
from everstep.trainer.hooks.hooks import Feature
from everstep.trainer.hooks.wrapping import Call


def find_dataset_helpers() -> None:
    """Use the wheel's compiled C++ dataset helpers where possible, instead of running `make`.

    Megatron runs `make` at every start, and exits if that fails. A wheel has the compiled helpers
    but no Makefile. A checkout has the Makefile, but may be read-only or on a machine without a
    compiler.
    """
    from megatron.core import datasets
    from megatron.core.datasets import utils

    folder = Path(utils.__file__).parent
    wheel = _installed_helpers(folder)
    if wheel is not None and wheel != folder:
        # The wheel comes last, so a module that was compiled in the checkout is preferred.
        datasets.__path__.append(str(wheel))


def compile_helpers(call: Call) -> None:
    """Run `make` only in a checkout whose helpers differ from the wheel's."""
    from megatron.core.datasets import utils

    folder = Path(utils.__file__).parent
    if _installed_helpers(folder) is None and (folder / "Makefile").exists():
        call()


def _installed_helpers(folder: Path) -> Path | None:
    """Return the wheel's directory of compiled helpers, if they match the source in `folder`."""
    with suppress(PackageNotFoundError, OSError):
        wheel = Path(str(distribution("megatron-core").locate_file("megatron/core/datasets")))
        is_same = (wheel / "helpers.cpp").read_bytes() == (folder / "helpers.cpp").read_bytes()
        if is_same and any(wheel.glob("helpers_cpp*.so")):
            return wheel
    return None


def allow_paths_in_checkpoints() -> None:
    """Let Megatron load its own checkpoints on Python 3.13.

    Megatron allows pathlib.PosixPath in a checkpoint's metadata, but Python 3.13 writes that class
    as pathlib._local.PosixPath.
    """
    # Only 0.21 and later restrict what the metadata may contain.
    with suppress(ImportError):
        from megatron.core import safe_globals

        allow_paths(safe_globals)


def adam_state_dict(call: Call) -> Any:
    """Let the distributed optimizer load a checkpoint without Transformer Engine and Apex.

    It then uses torch's Adam, and asks for Adam's step before Adam has any state.
    """
    adam = call.arguments["self"].optimizer
    if _is_fallback_adam(adam) and not adam.state:
        # This is what Adam would make in its first update.
        for weight in (p for group in adam.param_groups for p in group["params"]):
            adam.state[weight] = {
                "step": torch.tensor(0.0),
                "exp_avg": torch.zeros_like(weight),
                "exp_avg_sq": torch.zeros_like(weight),
            }
    return call()


def load_adam(call: Call) -> None:
    """Give each parameter its own step tensor, as torch's Adam increments it once for each."""
    call()
    if _is_fallback_adam(adam := call.arguments["self"].optimizer):
        for group in adam.param_groups:
            for state in (adam.state[p] for p in group["params"] if "step" in group):
                state["step"] = torch.full_like(state["step"], group["step"])


def _is_fallback_adam(adam: object) -> bool:
    from megatron.core.optimizer.distrib_optimizer import HAVE_APEX_OR_TE

    return not HAVE_APEX_OR_TE and isinstance(adam, torch.optim.Adam | torch.optim.AdamW)


def enable_parameter_gather(call: Call) -> None:
    """Enable the hooks of --overlap-param-gather, unless they are enabled."""
    if not call.arguments["self"].remove_forward_pre_hook_handles:
        call()


def disable_parameter_gather(call: Call) -> None:
    """Disable the hooks of --overlap-param-gather, if they are enabled.

    Megatron installs them after the first optimizer step of a process. If float16 overflows until
    an evaluation or a save is due, it raises when it removes them. Under everstep, any step may be
    the first step of a process.
    """
    # Without hooks no update has been made, so there is nothing to gather either.
    if call.arguments["self"].remove_forward_pre_hook_handles:
        call()


_DDP = "megatron.core.distributed:DistributedDataParallel"
_OPTIMIZER = "megatron.core.optimizer.distrib_optimizer"
_AS_STOCK = "Megatron behaves as under torchrun."
WORKAROUNDS: Final = (
    Feature(
        "the workaround for data set helpers",
        _AS_STOCK,
        permanent={"megatron.core.datasets.utils:compile_helpers": compile_helpers},
        set_up=find_dataset_helpers,
    ),
    Feature(
        "the workaround for Python 3.13",
        _AS_STOCK,
        uses=("megatron.core.safe_globals:SafeDCPUnpickler._SAFE_CLASSES from 0.21",),
        set_up=allow_paths_in_checkpoints,
    ),
    Feature(
        "the workaround for torch's Adam",
        _AS_STOCK,
        permanent={
            f"{_OPTIMIZER}:DistributedOptimizer.state_dict": adam_state_dict,
            f"{_OPTIMIZER}:DistributedOptimizer.load_state_dict": load_adam,
        },
        uses=(f"{_OPTIMIZER}:HAVE_APEX_OR_TE",),
    ),
    Feature(
        "the workaround for --overlap-param-gather",
        _AS_STOCK,
        permanent={
            f"{_DDP}.enable_forward_pre_hook": enable_parameter_gather,
            f"{_DDP}.disable_forward_pre_hook": disable_parameter_gather,
        },
        uses=(f"{_DDP}.remove_forward_pre_hook_handles",),
    ),
)
