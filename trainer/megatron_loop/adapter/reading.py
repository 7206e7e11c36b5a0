"""Runs a script up to its call of `pretrain`, to get its flags as Megatron has validated them.

This works on a login node. It builds no model and no data set, and needs neither a GPU nor the
packages with GPU kernels. It changes the process permanently, so the launcher runs it in a
subprocess. The script imports its Megatron itself, and only then are the hooks installed.
"""

from __future__ import annotations

import inspect
import linecache
import os
import re
import sys
import traceback
from argparse import ArgumentParser, Namespace
from dataclasses import dataclass, fields
from functools import partial, wraps
from importlib.util import find_spec
from math import lcm
from types import SimpleNamespace
from typing import Any, Final, NoReturn

import torch

from everstep.health.formatting import gist
from everstep.ntp.layout.model_metadata import ModelRefused
from everstep.trainer.config.script import Script
from everstep.trainer.config.versions import hidden_checkout
from everstep.trainer.megatron_loop.adapter import features, hooks, imports, preloading
from everstep.trainer.megatron_loop.adapter.bridge import config as bridge_config
from everstep.trainer.megatron_loop.adapter.mimo.feature import FINDING_GRIDS
from everstep.trainer.megatron_loop.adapter.names import Name, in_module
from everstep.trainer.megatron_loop.adapter.steps import arguments
from everstep.trainer.megatron_loop.adapter.steps.feature import WORKAROUNDS
from everstep.trainer.megatron_loop.adapter.tripwires import CALL_PRETRAIN, NoHooks, Tripwires
from everstep.trainer.megatron_loop.adapter.wrapping import Call, around
from everstep.trainer.model.in_subprocess import refusal_for
from everstep.trainer.script import snapshot
from everstep.trainer.script.recipe import RUNNING, Called
from everstep.trainer.script.tracebacks import users_frames, users_traceback

NEWER_MEGATRON: Final = "restore that in your fork, or use megatron-core 0.13 or newer"
_LACKS_HERE: Final = re.compile(
    r"CUDA|NVIDIA driver|Transformer.?Engine|\bTE\b|\binstall|not available", re.IGNORECASE
)
"""The errors that mean that this machine lacks something, and not that the job is invalid."""
_NEEDS_GPU: Final = re.compile(
    r"No (CUDA|HIP) GPUs|NVIDIA driver|not compiled with CUDA|torch\.cuda\.|\.cuda\(|\bnvml[A-Z]"
)
"""The errors, and the failing lines, that show that a script needs a real GPU."""
_NEWER_FLAGS: Final = (
    *("heterogeneous_layers_config_path", "experimental_attention_variant", "use_megatron_fsdp"),
    *("overlap_moe_expert_parallel_comm", "optimizer_cpu_offload", "step_batch_size_schedule"),
    *("use_precision_aware_optimizer", "use_torch_fsdp2"),
)
"""The flags that everstep reads, and whose absence means that Megatron lacks their feature."""


class _Pretrain(BaseException):
    """Raised to end the script, with the configuration that the script passed to `pretrain`."""


def flags_of(script: Script, notes: list[str]) -> tuple[Namespace, tuple[snapshot.Import, ...]]:
    """Return a script's validated flags and its imports of libraries, and append to `notes`.

    Raises NoHooks if the script can only be restarted, and ModelRefused if it cannot run at all.
    """
    os.environ.update({RUNNING: "1", "WANDB_MODE": "disabled"})
    _simulate_gpu()
    around(ArgumentParser, "error", lambda call: sys.exit(call.arguments["message"]))
    reader = _Reader(script, notes, Tripwires(script.arguments))
    imports.when_imported(imports.MEGATRON_LOOP, reader.install)
    bridge_config.intercept(partial(_set_world_size, script), notes)
    with preloading.recorded_imports() as seen:
        flags = vars(_run(script, notes))
    renamed = {"hybrid_layer_pattern": flags.get("hybrid_override_pattern")}
    return Namespace(**dict.fromkeys(_NEWER_FLAGS) | renamed | flags), tuple(seen)


def parsed_flags() -> Namespace | None:
    """Return the flags if the script has had Megatron validate them, without importing it."""
    return getattr(sys.modules.get("megatron.training.global_vars"), "_GLOBAL_ARGS", None)


def _run(script: Script, notes: list[str]) -> Namespace:
    try:
        snapshot.run_command(script)
    except _Pretrain as called:
        return _as_configured(*called.args)
    except bridge_config.Configured as configured:
        return configured.flags
    except Called:
        problem = "calls everstep.train, which needs --loop everstep."
        raise ModelRefused(f"{script.path} {problem}") from None
    except ModelRefused:
        raise
    except SystemExit as exit:
        problem = f"exited before training began: {exit.code or 0}"
        raise refusal_for(exit, f"{script.path} {problem}") from None
    except Exception as error:
        return _despite(error, script, notes)
    raise NoHooks(f"the script ended without calling pretrain; {CALL_PRETRAIN}")


def _despite(error: Exception, script: Script, notes: list[str]) -> Namespace:
    """Return the flags of a script that stopped only for what this machine lacks, or raise."""
    is_ours = traceback.extract_tb(error.__traceback__)[-1].filename == __file__
    if is_ours and isinstance(error, AttributeError):
        # Megatron lacks a flag that a hook reads, which is no fault of the script.
        raise error
    said, frames, args = " ".join(str(error).split()), users_frames(error), parsed_flags()
    if args is not None and (isinstance(error, ImportError) or _LACKS_HERE.search(said)):
        if not _precede_pretrain(frames):
            raise NoHooks(f"the script has its own training loop; {CALL_PRETRAIN}")
        notes.append(f"The flags are valid, but the script was not checked to its end: {said}")
        return args
    is_invalid = any(frame.name == "validate_args" for frame in frames)
    if frames and not is_invalid and _NEEDS_GPU.search(f"{said} {frames[-1].line}"):
        raise NoHooks(
            f"the script cannot be read without a GPU ({gist(said)}, in line {frames[-1].lineno} "
            f"of {frames[-1].filename}); {CALL_PRETRAIN}, and use CUDA only once the flags are "
            "parsed"
        )
    hint = "\nIf torchrun runs it, --set megatron.protection=restarts starts it without this check."
    problem = f"{script.path} raised:\n{users_traceback(error)}{'' if is_invalid else hint}"
    raise refusal_for(error, problem) from None


def _precede_pretrain(frames: list[traceback.FrameSummary]) -> bool:
    """Return whether a script that stopped in `frames` seems about to call Megatron's loop."""
    lines = (line for frame in frames for line in linecache.getlines(frame.filename))
    megatrons = getattr(sys.modules.get("megatron.training.training"), "__file__", None)
    is_in_copy = any(frame.name == "pretrain" and frame.filename != megatrons for frame in frames)
    return not is_in_copy and any(re.search(r"\bpretrain\b", line) for line in lines)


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
    reconfigure = calculator.reconfigure_num_microbatches_calculator
    ramp_flags: tuple[str, ...] = "step_batch_size_schedule", "seq_length"
    if ramp_flags[0] not in inspect.signature(reconfigure).parameters:
        ramp_flags = ("rampup_batch_size",)  # Up to 0.17.
    try:
        reconfigure(
            rank=0,
            global_batch_size=args.global_batch_size,
            micro_batch_size=args.micro_batch_size,
            data_parallel_size=args.world_size // (replica * args.context_parallel_size),
            decrease_batch_size_if_needed=args.decrease_batch_size_if_needed,
            **{name: getattr(args, name) for name in ramp_flags},
        )
    except (AssertionError, ValueError) as error:
        raise ModelRefused(f"Megatron rejects the batch sizes: {error}") from None
    if getattr(args, ramp_flags[0]) is None or not (args.train_iters or args.train_samples):
        steps = args.train_iters or (args.train_samples or 0) // args.global_batch_size
        return [(size_after(0), steps)]
    sizes: list[tuple[int, int]] = []
    steps = samples = 0
    while steps < args.train_iters if args.train_iters else samples < args.train_samples:
        size = size_after(samples)
        is_ramped_up = "rampup_batch_size" in ramp_flags and samples > int(
            args.rampup_batch_size[2]
        )
        if is_ramped_up and not args.train_iters and samples + size > args.train_samples:
            # After this kind of ramp, Megatron drops an incomplete last batch.
            break
        before = sizes.pop()[1] if sizes and sizes[-1][0] == size else 0
        sizes.append((size, before + 1))
        steps, samples = steps + 1, samples + size
    return sizes


@dataclass
class _Reader:
    """The hooks that stop the script when it calls `pretrain`."""

    script: Script
    notes: list[str]
    tripwires: Tripwires
    is_in_pretrain: bool = False

    def install(self) -> None:
        """Hook into the Megatron that the script has just imported."""
        if warning := hidden_checkout():
            self.notes.append(f"WARNING: {warning}")
        if why := READING.why_off():
            raise NoHooks(f"{why}; {NEWER_MEGATRON}")
        # Like a rank, look at Megatron before the script changes it. What is needed is known later.
        for feature in features.in_order():
            feature.why_off()
        _simulate_engine()
        hooks.install((FINDING_GRIDS, *WORKAROUNDS, READING))
        hooks.attach(self)
        # Unlike hooks, these stay on Megatron's own functions if the script replaces them.
        for name in "", ".training", ".initialize":
            module = sys.modules[f"megatron.training{name}"]
            for wrapper in self.pretrain, self.initialize_megatron:
                if hasattr(module, wrapper.__name__):
                    around(module, wrapper.__name__, wrapper)

    def parse(self, call: Call) -> Any:
        self.notes.extend(arguments.switch_off(args := call()))
        return args

    def validate(self, call: Call) -> Any:
        # A MIMO script validates its flags for the ranks of the language model alone.
        if call.arguments["args"].world_size == int(os.environ["WORLD_SIZE"]):
            _set_world_size(self.script, call.arguments["args"])
        return call()

    def pretrain(self, call: Call) -> Any:
        if (args := parsed_flags()) is not None:
            given = Name.parse("pretrain").signature().bind(**call.arguments)
            raise _Pretrain(args, given.arguments.get("cfg_container"))
        # Up to 0.17, `pretrain` has `initialize_megatron` parse the flags.
        self.is_in_pretrain = True
        return call()

    def initialize_megatron(self, call: Call) -> Any:
        """Let Megatron validate the flags, also for a script with its own loop, and then stop."""
        from megatron.training import initialize

        def stop_after(set_globals: Call) -> NoReturn:
            set_globals()
            self._stop()

        if parsed_flags() is not None or not hasattr(initialize, "set_global_variables"):
            self._stop()
        around(initialize, "set_global_variables", stop_after)
        call.arguments["allow_no_cuda"] = True
        return call()

    def _stop(self) -> NoReturn:
        if self.is_in_pretrain and (args := parsed_flags()) is not None:
            raise _Pretrain(args, None)
        self.tripwires.trip("has its own training loop")

    def skip(self, _: Call) -> None:
        """Start no logger or process. Up to 0.20, parsing the flags would log an empty run."""


READING: Final = hooks.Feature(
    "reading the flags",
    hooks={
        _Reader: {
            "megatron.training.arguments:parse_args": _Reader.parse,
            "megatron.training.arguments:validate_args(args)": _Reader.validate,
            "megatron.training.initialize:init_persistent_async_worker?": _Reader.skip,
            "megatron.training.global_vars:_set_tensorboard_writer?": _Reader.skip,
            "megatron.training.global_vars:_set_wandb_writer?": _Reader.skip,
            "megatron.training.global_vars:_set_one_logger?": _Reader.skip,
        }
    },
    uses=(
        "megatron.training.training:pretrain",
        "megatron.training.initialize:initialize_megatron(allow_no_cuda)",
        *in_module(
            "megatron.core.num_microbatches_calculator",
            "get_current_global_batch_size",
            "reconfigure_num_microbatches_calculator(decrease_batch_size_if_needed)",
            "update_num_microbatches(consistency_check)",
        ),
        *in_module("megatron.core.utils", "PkgVersion", "_te_version?"),
        "megatron.training.global_vars:_GLOBAL_ARGS",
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
    """Simulate the newest GPU, with which Megatron rejects the fewest flags.

    The ranks validate the flags again on the real GPUs.
    """
    gpu = SimpleNamespace(major=10, minor=0, name="GPU", total_memory=0)
    vars(torch.cuda).update(
        get_device_properties=lambda *_: gpu,
        get_device_capability=lambda *_: (gpu.major, gpu.minor),
        set_device=lambda *_: None,
        synchronize=lambda *_: None,
    )
    # A script that merely prefers a GPU gets further without one.
    _answer_script("is_available", True, r"\b(assert|if not) ")
    _answer_script("device_count", 1, "% *torch")
    _answer_script("current_device", 0)
    # Megatron requires this variable only on the simulated GPU.
    os.environ["CUDA_GRAPHS_USE_NODE_PRIORITY"] = "1"

    def join_fake_group(call: Call) -> Any:
        """Use the fake backend, for scripts that create process groups before `pretrain`."""
        from torch.testing._internal.distributed.fake_pg import FakeStore

        call.arguments.clear()
        size = int(os.environ["WORLD_SIZE"])
        call.arguments.update(backend="fake", world_size=size, rank=0, store=FakeStore())
        return call()

    around(torch.distributed, "init_process_group", join_fake_group)


def _answer_script(name: str, answer: int, in_lines: str = "") -> None:
    """Make a function of `torch.cuda` return `answer` to the script's lines that match a pattern.

    Libraries still see no GPU, or they would then load kernels.
    """
    plain = getattr(torch.cuda, name)

    @wraps(plain)
    def answering() -> Any:
        caller = sys._getframe(1)
        file, module = caller.f_code.co_filename, str(caller.f_globals.get("__name__"))
        is_scripts = not (imports.is_library(module) or "-packages/" in file)
        asks = is_scripts and re.search(in_lines, linecache.getline(file, caller.f_lineno))
        return answer if asks else plain()

    setattr(torch.cuda, name, answering)


def _simulate_engine() -> None:
    """Simulate the newest Transformer Engine, if this machine has none."""
    from megatron.core import utils

    if find_spec("transformer_engine") is None:
        utils._te_version = utils.PkgVersion("99")


def _as_configured(args: Namespace, container: Any) -> Namespace:
    """Return the flags, updated with the values that the script set in its config container.

    Megatron uses the container's values from version 0.21 on.
    """
    from megatron.core import package_info

    flags, version = dict(vars(args)), (package_info.MAJOR, package_info.MINOR)
    if version >= (0, 21) and container is not None:
        for section in (container.train, container.checkpoint):
            names = {field.name for field in fields(section)} & flags.keys()
            flags |= {name: getattr(section, name) for name in names}
    if version >= (0, 20) and flags.get("freeze_all_layers"):
        # Megatron then loads only the weights.
        flags["finetune"] = True
    return Namespace(**flags)
