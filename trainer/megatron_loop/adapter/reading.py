"""Runs a script up to its call of `pretrain`, to get its flags as Megatron has validated them.

This works on a login node. It builds no model and no data set, and needs neither a GPU nor the
packages with GPU kernels. It changes the process permanently, so the launcher runs it in a
subprocess.
"""

from __future__ import annotations

import inspect
import os
import re
import sys
import traceback
from argparse import ArgumentParser, Namespace
from dataclasses import dataclass, fields
from functools import partial
from importlib.util import find_spec
from math import lcm
from types import SimpleNamespace
from typing import Any, Final, NoReturn

import torch

from everstep.ntp.layout.model_metadata import ModelRefused
from everstep.trainer.config.script import Script
from everstep.trainer.megatron_loop.adapter import hooks
from everstep.trainer.megatron_loop.adapter.bridge import config as bridge_config
from everstep.trainer.megatron_loop.adapter.names import in_module
from everstep.trainer.megatron_loop.adapter.steps import arguments
from everstep.trainer.megatron_loop.adapter.steps.feature import WORKAROUNDS
from everstep.trainer.megatron_loop.adapter.wrapping import Call, around
from everstep.trainer.model.in_subprocess import refusal_for
from everstep.trainer.script import snapshot
from everstep.trainer.script.recipe import RUNNING, Called
from everstep.trainer.script.tracebacks import users_traceback

_LACKS_HERE: Final = re.compile(
    r"CUDA|NVIDIA driver|Transformer.?Engine|\bTE\b|\binstall|not available", re.IGNORECASE
)
"""The errors that mean that this machine lacks something, and not that the job is invalid."""


class _Pretrain(BaseException):
    """Raised to end the script, with the configuration that the script passed to `pretrain`."""


def flags_of(script: Script, notes: list[str]) -> Namespace:
    """Return the validated flags of a script. Appends to `notes`, and raises ModelRefused."""
    from megatron.training import global_vars

    os.environ.update({RUNNING: "1", "RANK": "0", "LOCAL_RANK": "0"})
    os.environ["WORLD_SIZE"] = str(script.world_size or 1)
    sys.argv = [script.path, *script.arguments]
    sys.path.insert(0, str(snapshot.script_folder(script.path)))
    _simulate_gpu()
    hooks.install((*WORKAROUNDS, READING))
    hooks.attach(_Reader(script, notes))
    around(ArgumentParser, "error", lambda call: sys.exit(call.arguments["message"]))
    bridge_config.intercept(partial(_set_world_size, script), notes)
    try:
        snapshot.run_script(script.path)
        problem = "ended without calling Megatron's pretrain. The script must call it."
    except _Pretrain as called:
        return _as_configured(global_vars.get_args(), called.args[0])
    except bridge_config.Configured as configured:
        return configured.flags
    except Called:
        problem = "calls everstep.train, which needs --loop everstep."
    except ModelRefused:
        raise
    except SystemExit as exit:
        problem = f"exited before training began: {exit.code or 0}"
        raise refusal_for(exit, f"{script.path} {problem}") from None
    except Exception as error:
        is_ours = traceback.extract_tb(error.__traceback__)[-1].filename == __file__
        if is_ours and isinstance(error, AttributeError):
            # Megatron lacks a flag that a hook reads, which is no fault of the script.
            raise
        is_missing = isinstance(error, ImportError) or _LACKS_HERE.search(str(error))
        if is_missing and global_vars._GLOBAL_ARGS is not None:
            said = " ".join(str(error).split())
            notes.append(f"The flags are valid, but the script was not checked to its end: {said}")
            return Namespace(**vars(global_vars.get_args()))
        raise refusal_for(error, f"{script.path} raised:\n{users_traceback(error)}") from None
    raise ModelRefused(f"{script.path} {problem}")


def ranks_together(args: Namespace) -> int:
    """Return the number by which each pipeline stage's rank count must be divisible.

    With any other count, Megatron cannot form its process groups for tensor, context and expert
    parallelism, weight sharding and distributed optimizer instances.
    """
    tensor = args.tensor_model_parallel_size
    expert_tensor = args.expert_tensor_parallel_size or tensor
    dense = getattr(args, "tensor_parallel_num_weight_shards", None) or tensor
    experts = getattr(args, "expert_tensor_parallel_num_weight_shards", None) or expert_tensor
    instances = args.num_distributed_optimizer_instances
    # Validation has counted these shards twice: among the weight shards and in the context size.
    context = args.context_parallel_size // getattr(args, "gtp_remat_num_sequence_shards", 1)
    return lcm(
        dense * lcm(context, instances), experts * args.expert_model_parallel_size * instances
    )


def batch_sizes(args: Namespace) -> list[tuple[int, int]]:
    """Return the global batch sizes of a run, each with its number of steps.

    The last size has 0 steps if the flags do not give the run's length. Raises ModelRefused.
    """
    from megatron.core import num_microbatches_calculator as calculator

    def size_after(samples: int) -> int:
        calculator.update_num_microbatches(samples, consistency_check=False)
        return int(calculator.get_current_global_batch_size())

    replica = args.tensor_model_parallel_size * args.pipeline_model_parallel_size
    try:
        calculator.reconfigure_num_microbatches_calculator(
            rank=0,
            global_batch_size=args.global_batch_size,
            micro_batch_size=args.micro_batch_size,
            data_parallel_size=args.world_size // (replica * args.context_parallel_size),
            decrease_batch_size_if_needed=args.decrease_batch_size_if_needed,
            step_batch_size_schedule=args.step_batch_size_schedule,
            seq_length=args.seq_length,
        )
    except (AssertionError, ValueError) as error:
        raise ModelRefused(f"Megatron rejects the batch sizes: {error}") from None
    if args.step_batch_size_schedule is None or not (args.train_iters or args.train_samples):
        steps = args.train_iters or (args.train_samples or 0) // args.global_batch_size
        return [(size_after(0), steps)]
    sizes: list[tuple[int, int]] = []
    steps = samples = 0
    while steps < args.train_iters if args.train_iters else samples < args.train_samples:
        size = size_after(samples)
        before = sizes.pop()[1] if sizes and sizes[-1][0] == size else 0
        sizes.append((size, before + 1))
        steps, samples = steps + 1, samples + size
    return sizes


@dataclass(frozen=True)
class _Reader:
    """The hooks that stop the script when it calls `pretrain`."""

    script: Script
    notes: list[str]

    def parse(self, call: Call) -> Any:
        self.notes.extend(arguments.switch_off(args := call()))
        return args

    def validate(self, call: Call) -> Any:
        # A MIMO script validates its flags for the ranks of the language model alone.
        if call.arguments["args"].world_size == int(os.environ["WORLD_SIZE"]):
            _set_world_size(self.script, call.arguments["args"])
        return call()

    def pretrain(self, call: Call) -> NoReturn:
        from megatron.training import pretrain

        given = inspect.signature(pretrain).bind(**call.arguments)
        raise _Pretrain(given.arguments.get("cfg_container"))

    def skip_logger(self, _: Call) -> None:
        """Start no logger. Up to 0.20, parsing the flags would log an empty run."""


READING: Final = hooks.Feature(
    "reading the flags",
    hooks={
        _Reader: {
            "megatron.training.arguments:parse_args": _Reader.parse,
            "megatron.training.arguments:validate_args(args)": _Reader.validate,
            "megatron.training:pretrain": _Reader.pretrain,
            "megatron.training.training:pretrain": _Reader.pretrain,
            "megatron.training.global_vars:_set_tensorboard_writer?": _Reader.skip_logger,
            "megatron.training.global_vars:_set_wandb_writer?": _Reader.skip_logger,
            "megatron.training.global_vars:_set_one_logger?": _Reader.skip_logger,
        }
    },
    uses=(
        *in_module(
            "megatron.core.num_microbatches_calculator",
            "get_current_global_batch_size",
            "reconfigure_num_microbatches_calculator(step_batch_size_schedule, seq_length)",
            "update_num_microbatches(consistency_check)",
        ),
        *in_module("megatron.core.utils", "PkgVersion", "_te_version?"),
        *in_module("megatron.training.global_vars", "_GLOBAL_ARGS", "get_args"),
    ),
)


def _set_world_size(script: Script, args: Namespace) -> None:
    least = ranks_together(args) * args.pipeline_model_parallel_size
    args.world_size = script.world_size or least
    os.environ["WORLD_SIZE"] = str(args.world_size)
    if args.world_size % least:
        raise ModelRefused(
            f"The job has {args.world_size} ranks (--nproc-per-node x --nnodes, minus "
            f"cluster.spare_devices), but its parallel sizes need a multiple of {least}. Change "
            "the number of ranks or the parallel sizes."
        )


def _simulate_gpu() -> None:
    """Simulate the newest GPU and Transformer Engine, with which Megatron rejects the fewest flags.

    The ranks validate the flags again on the real GPUs.
    """
    from megatron.core import utils

    gpu = SimpleNamespace(major=10, minor=0, name="GPU", total_memory=0)
    vars(torch.cuda).update(
        get_device_properties=lambda *_: gpu,
        get_device_capability=lambda *_: (gpu.major, gpu.minor),
        set_device=lambda *_: None,
        synchronize=lambda *_: None,
    )
    # Megatron requires this variable only on the simulated GPU.
    os.environ["CUDA_GRAPHS_USE_NODE_PRIORITY"] = "1"
    if find_spec("transformer_engine") is None:
        utils._te_version = utils.PkgVersion("99")

    def join_fake_group(call: Call) -> Any:
        """Use the fake backend, for scripts that create process groups before `pretrain`."""
        from torch.testing._internal.distributed.fake_pg import FakeStore

        call.arguments.clear()
        size = int(os.environ["WORLD_SIZE"])
        call.arguments.update(backend="fake", world_size=size, rank=0, store=FakeStore())
        return call()

    around(torch.distributed, "init_process_group", join_fake_group)


def _as_configured(args: Namespace, container: Any) -> Namespace:
    """Return the flags, updated with the values that the script set in its config container.

    Megatron uses the container's values from version 0.21 on.
    """
    from megatron.core import package_info

    flags, version = dict(vars(args)), (package_info.MAJOR, package_info.MINOR)
    if version >= (0, 21):
        for section in (container.train, container.checkpoint):
            names = {field.name for field in fields(section)} & flags.keys()
            flags |= {name: getattr(section, name) for name in names}
    if version >= (0, 20) and flags.get("freeze_all_layers"):
        # Megatron then loads only the weights.
        flags["finetune"] = True
    return Namespace(**flags)
