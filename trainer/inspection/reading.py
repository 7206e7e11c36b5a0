"""Runs a script up to its call of `pretrain`, to get its flags as Megatron has validated them.

This works on a login node. It builds no model and no data set, and needs neither a GPU nor the
packages with GPU kernels. It changes the process permanently, so the launcher runs it in a
subprocess. The script imports its Megatron itself, and only then are the hooks installed.

No hook raises an exception into the script, whose handlers might clean up or swallow it.
"""

from __future__ import annotations

import linecache
import os
import re
import traceback
from argparse import ArgumentParser, Namespace
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from importlib.util import find_spec
from types import TracebackType
from typing import Any, Final, NoReturn

import torch

from everstep.elastic.run_files.redaction import redacted
from everstep.health.formatting import gist
from everstep.trainer.adapter import features
from everstep.trainer.adapter.config_only import CONFIG_ONLY
from everstep.trainer.adapter.derivation import ranks_together
from everstep.trainer.adapter.final_flags import FinalFlags
from everstep.trainer.adapter.mimo.feature import FINDING_GRIDS
from everstep.trainer.adapter.own_bugs import bug_in
from everstep.trainer.config.errors import InputRefused
from everstep.trainer.config.script import Script
from everstep.trainer.config.versions import hidden_checkout, untested_megatron
from everstep.trainer.hooks import (
    arguments,
    copies,
    hooks,
    imports,
    installation,
    library,
    preloading,
)
from everstep.trainer.hooks.bridge import config as bridge_config
from everstep.trainer.hooks.bridge.library import Bridge, BridgeMimo
from everstep.trainer.hooks.bridge.mimo_config import is_mimo
from everstep.trainer.hooks.library import parsed_flags
from everstep.trainer.hooks.names import Name, in_module
from everstep.trainer.hooks.tripwires import CALL_PRETRAIN, NoHooks, ReadFailed, Tripwires
from everstep.trainer.hooks.workarounds import WORKAROUNDS
from everstep.trainer.hooks.wrapping import Call, around, wrap
from everstep.trainer.inspection.stand_ins import StandIns
from everstep.trainer.model.in_subprocess import Inconclusive, refusal_for
from everstep.trainer.script import code_archive
from everstep.trainer.script.tracebacks import users_frames, users_traceback

NEWER_MEGATRON: Final = "use megatron-core 0.13 or newer"
_LACKS_HERE: Final = re.compile(
    r"CUDA|NVIDIA driver|Transformer.?Engine|\bTE\b|\binstall|not available", re.IGNORECASE
)
"""The errors that mean that this machine lacks something, and not that the job is invalid."""
_NEEDS_GPU: Final = re.compile(
    r"No (CUDA|HIP) GPUs|NVIDIA driver|not compiled with CUDA|torch\.cuda\.|\.cuda\(|\bnvml[A-Z]"
    "|CUDA_VISIBLE_DEVICES|no CUDA-capable"
)
"""The errors, and the failing lines, that show that a script needs a real GPU."""
_NOT_OF_STAND_INS: Final = (SyntaxError, NameError, ImportError, OSError)
_CHECKS: Final = ("__post_init__", "validate", "finalize")
"""The methods in which Megatron and Bridge reject a configuration."""
_ENDED: Final = f"the script ended without calling pretrain; {CALL_PRETRAIN}"


@dataclass
class Findings:
    """What a read learns besides the flags."""

    notes: list[str] = field(default_factory=list)
    supplied: list[str] = field(default_factory=list)
    """A sentence for each switch or variable that the command lacks, and that the ranks get."""
    variables: dict[str, str] = field(default_factory=dict)
    imports: list[code_archive.Import] = field(default_factory=list)
    error: str = ""
    """The error that stopped the script, unless Megatron has rejected its flags."""
    bridge_loading: Namespace | None = None
    """Where a script on Bridge saves and loads, which matters even if it gets no hooks."""


End = Callable[[Namespace | BaseException], NoReturn]
"""Ends the process with the validated flags. It gets NoHooks instead if the script can only be
restarted, InputRefused if it cannot run at all, and Inconclusive if the read has merely failed."""


def read(script: Script, stand_ins: StandIns, found: Findings, end: End) -> NoReturn:
    """Run a script until its flags are known, fill in `found`, and call `end` on the spot."""
    os.environ["WANDB_MODE"] = "disabled"
    around(ArgumentParser, "error", _reject_arguments)
    _Reader(script, stand_ins, found, end).run()


class _BadArguments(SystemExit):
    """The exit of a parser, with its message."""


def _reject_arguments(call: Call) -> NoReturn:
    raise _BadArguments(call.arguments["message"])


def _outcome_after(
    error: BaseException, script: Script, found: Findings, missed: str, *, is_invalid: bool
) -> Namespace | BaseException:
    """Judge the error that stopped a script, which has asked in vain for `missed`.

    Only a mistake that the read cannot have caused refuses the job.
    """
    if isinstance(error, InputRefused | NoHooks) or bug_in(error):
        return error
    asks_for_help = bool({"-h", "--help"} & {*script.arguments})
    if type(error) is SystemExit:
        if not (error.code or asks_for_help):
            return NoHooks(_ENDED)
        # The script may have turned an exception into its exit code.
        error = error.__context__ or error
    problem = f"{script.path} raised:\n{users_traceback(error)}"
    if isinstance(error, SystemExit):
        problem = f"{script.path} exited before training began: {error.code or 0}"
    if is_invalid or isinstance(error, _BadArguments):
        return refusal_for(error, problem)
    said = " ".join(redacted(str(error)).split())
    frames = users_frames(error)
    args = parsed_flags()
    found.error = f"{type(error).__name__}: {said}"
    if args is not None and (isinstance(error, ImportError) or _LACKS_HERE.search(said)):
        if not _precede_pretrain(frames):
            return NoHooks(f"the script has its own training loop; {CALL_PRETRAIN}")
        found.notes.append(
            f"The flags are valid, but the script was not checked to its end: {said}"
        )
        return args
    is_mistake = isinstance(error, SyntaxError) or asks_for_help or _check_a_config(frames)
    refusal = refusal_for(error, problem) if is_mistake else Inconclusive(problem)
    if frames and _NEEDS_GPU.search(f"{said} {frames[-1].line}"):
        missed = "a GPU"
    elif isinstance(error, torch.distributed.DistError):
        missed = "the other ranks"
    elif isinstance(error, _NOT_OF_STAND_INS):
        return refusal
    if not (missed and frames):
        return refusal
    return ReadFailed(
        f"the script cannot be read without {missed} ({type(error).__name__}: {gist(said)}, in "
        f"line {frames[-1].lineno} of {frames[-1].filename}); {CALL_PRETRAIN}, and leave that "
        "code out while TORCHELASTIC_RUN_ID is `read`"
    )


def _check_a_config(frames: list[traceback.FrameSummary]) -> bool:
    return any(frame.name in _CHECKS and "/megatron/" in frame.filename for frame in frames)


def _with_callers(error: BaseException) -> BaseException:
    """Add the frames to a traceback through which the error would have passed."""
    assert error.__traceback__ is not None
    trace = error.__traceback__
    while (caller := trace.tb_frame.f_back) is not None and caller.f_code is not read.__code__:
        trace = TracebackType(trace, caller, caller.f_lasti, caller.f_lineno)
    return error.with_traceback(trace)


def _precede_pretrain(frames: list[traceback.FrameSummary]) -> bool:
    """Return whether a script that stopped in `frames` seems about to call Megatron's loop."""
    lines = (line for frame in frames for line in linecache.getlines(frame.filename))
    followed = {getattr(it, "__file__", None) for it in copies.modules_with("pretrain")}
    is_in_copy = any(it.name == "pretrain" and it.filename not in followed for it in frames)
    return not is_in_copy and any(re.search(r"\bpretrain\b", line) for line in lines)


class _Reader:
    """The hooks that stop the script when it calls `pretrain`."""

    def __init__(self, script: Script, stand_ins: StandIns, found: Findings, end: End) -> None:
        self.script = script
        self.gpu = stand_ins.gpu
        self.found = found
        self._end = end
        self.notes = found.notes
        self.flags = FinalFlags(self.end)
        self._is_initializing = False
        self.stand_ins = stand_ins
        self.tripwires = Tripwires(script.arguments, self.end)
        self._recording = ExitStack()
        self._process = os.getpid()

    def run(self) -> NoReturn:
        imports.when_imported(imports.MEGATRON_LOOP, partial(self.final, self.install))
        bridge_config.intercept(self.validate_bridge, self.end)
        self.found.imports = self._recording.enter_context(preloading.recorded_imports())
        self.final(partial(code_archive.run_command, self.script))
        self.end(NoHooks(_ENDED))

    def end(self, outcome: Namespace | BaseException) -> NoReturn:
        self._recording.close()
        copies.find_train()
        self._end(outcome)

    def final(self, call: Callable[[], Any], *, checks_flags: bool = False) -> Any:
        """Make a call whose errors end the read before the script sees them."""
        try:
            return call()
        except BaseException as raised:
            if os.getpid() != self._process:
                # A fork of the script has ended, which says nothing about the script.
                os._exit(not isinstance(raised, SystemExit) or bool(raised.code))
            error = _with_callers(raised)
            missed = self.stand_ins.missed
            self.end(
                _outcome_after(error, self.script, self.found, missed, is_invalid=checks_flags)
            )

    def install(self) -> None:
        """Hook into the Megatron that the script has just imported."""
        if warning := hidden_checkout():
            self.notes.append(f"WARNING: {warning}")
        if warning := untested_megatron():
            self.found.supplied.append(f"WARNING: {warning}")
        if why := READING.why_off():
            raise NoHooks(f"{why}; {NEWER_MEGATRON}")
        # Like a rank, look at Megatron before the script changes it. What is needed is known later.
        for feature in features.in_order():
            feature.why_off()
        _simulate_engine()
        # Unlike hooks, these stay on Megatron's own functions if the script replaces them.
        for text, wrapper in (
            ("pretrain", self.pretrain),
            ("megatron.training.initialize:initialize_megatron", self.initialize_megatron),
            ("megatron.training.global_vars:set_global_variables?", self.set_global_variables),
        ):
            if not (name := Name.parse(text)).missing():
                wrapped = wrap(name.in_use(), wrapper)
                for place in name.places():
                    setattr(*place, wrapped)
        hooks.install((FINDING_GRIDS, *WORKAROUNDS, READING, CONFIG_ONLY))
        hooks.attach(self)
        copies.watch_imports(partial(wrap, wrapper=self.pretrain))

    def parse(self, call: Call) -> Any:
        self.notes.extend(arguments.switch_off(args := self.final(call)))
        return args

    def validate(self, call: Call) -> Any:
        return self.final(partial(self._validate, call), checks_flags=True)

    def _validate(self, call: Call) -> Any:
        args = call.arguments["args"]
        # A MIMO script validates its flags for the ranks of the language model alone.
        if args.world_size == int(os.environ["WORLD_SIZE"]):
            _set_world_size(self.script, args)
        for name, value in installation.missing_variables(args, self.gpu.major).items():
            os.environ[name] = self.found.variables[name] = value
            self.found.supplied.append(
                f"{name}={value}: Set, because Megatron needs it for tensor or context parallelism "
                f"on the {self.gpu.name}."
            )
        result = call()
        self.found.supplied += installation.switch_off_fusions(args)
        return result

    def validate_bridge(self, call: Call) -> NoReturn:
        self.end(self.final(partial(self._validate_bridge, call)))

    def _validate_bridge(self, call: Call) -> Namespace:
        config = call.arguments["cfg"]
        self.found.bridge_loading = bridge_config.loading_flags(config)
        library.use(BridgeMimo() if is_mimo(config) else Bridge())
        # An older Bridge also lacks fields of the configuration, so its names are checked first.
        if why := features.why_no_hooks():
            raise NoHooks(why)
        self.found.supplied += bridge_config.switch_off_fusions(config)
        # The script has got here, so what it missed does not excuse an invalid configuration.
        self.stand_ins.missed = ""
        set_world_size = partial(_set_world_size, self.script)
        return bridge_config.validated(call, set_world_size, self.notes)

    def pretrain(self, call: Call) -> Any:
        return self.final(partial(self._pretrain, call))

    def _pretrain(self, call: Call) -> Any:
        if parsed_flags() is not None:
            # The call is never made, so nothing else would notice a script for another version.
            try:
                Name.parse("pretrain").signature().bind(**call.arguments)
            except TypeError as error:
                raise TypeError(f"pretrain: {error}") from None
        return self.flags.pretrain(call)

    def initialize_megatron(self, call: Call) -> Any:
        """Let Megatron validate the flags, also for a script with its own loop, and then stop."""
        from megatron.training import initialize

        if parsed_flags() is not None or not hasattr(initialize, "set_global_variables"):
            self.tripwires.trip("has its own training loop")
        self._is_initializing = True
        return call()

    def set_global_variables(self, call: Call) -> Any:
        result = self.flags.set_global_variables(call)
        if self._is_initializing:
            self.tripwires.trip("has its own training loop")
        return result

    def skip(self, _: Call) -> None:
        """Start no logger or process. Up to 0.20, parsing the flags would log an empty run."""


READING: Final = hooks.Feature(
    "reading the flags",
    hooks={
        _Reader: {
            "megatron.training.arguments:parse_args": _Reader.parse,
            "megatron.training.arguments:validate_args(args)": _Reader.validate,
            "megatron.training.arguments:parse_and_validate_args from 0.18": _Reader.final,
            "megatron.training.initialize:init_persistent_async_worker?": _Reader.skip,
            "megatron.training.global_vars:_set_tensorboard_writer?": _Reader.skip,
            "megatron.training.global_vars:_set_wandb_writer?": _Reader.skip,
            "megatron.training.global_vars:_set_one_logger?": _Reader.skip,
        }
    },
    uses=(
        "megatron.training.training:pretrain",
        "megatron.training.initialize:initialize_megatron",
        *in_module(
            "megatron.core.num_microbatches_calculator",
            "_GLOBAL_NUM_MICROBATCHES_CALCULATOR",
            "get_current_global_batch_size",
            "reconfigure_num_microbatches_calculator(decrease_batch_size_if_needed)",
            "update_num_microbatches(consistency_check)",
        ),
        *in_module("megatron.core.utils", "PkgVersion", "_te_version from 0.13"),
        "megatron.training.global_vars:_GLOBAL_ARGS",
    ),
)


def _set_world_size(script: Script, args: Namespace) -> None:
    least = ranks_together(args) * args.pipeline_model_parallel_size
    args.world_size = script.world_size or least
    os.environ["WORLD_SIZE"] = str(args.world_size)
    if args.world_size % least:
        raise InputRefused(
            f"The job has {args.world_size} ranks (--nproc-per-node x --nnodes, minus "
            f"cluster.spare_devices), but its parallel sizes need a multiple of {least}. Change "
            "the number of ranks or the parallel sizes."
        )


def _simulate_engine() -> None:
    """Simulate the newest Transformer Engine, if this machine has none."""
    from megatron.core import utils

    if find_spec("transformer_engine") is None:
        utils._te_version = utils.PkgVersion("99")
