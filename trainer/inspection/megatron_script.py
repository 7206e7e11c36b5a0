"""Derives everstep's job settings from a Megatron script's flags. Runs in a subprocess.

`launch.reading.flags` starts that subprocess.
"""

from __future__ import annotations

import os
import posix
import signal
import sys
from argparse import Namespace
from dataclasses import dataclass, replace
from multiprocessing.connection import Connection
from pathlib import Path
from types import SimpleNamespace
from typing import Final, NamedTuple, NoReturn

import msgspec
import torch

from everstep.elastic.checkpoint.megatron_tracker import TRACKER
from everstep.elastic.checkpoint.paths import is_in_bucket
from everstep.elastic.config.manual import MANUAL
from everstep.elastic.linux.system_calls import memfd_create
from everstep.elastic.planning.explain import few
from everstep.elastic.protocol.bans import REPORT_BUG
from everstep.ntp.common.without_triton import tolerate_missing_triton
from everstep.trainer.adapter import features
from everstep.trainer.adapter.derivation import absolute_path, derive_settings
from everstep.trainer.adapter.mimo.feature import MIMO
from everstep.trainer.adapter.mimo.reading import Grids
from everstep.trainer.adapter.own_bugs import bug_in
from everstep.trainer.config.errors import InputRefused
from everstep.trainer.config.megatron import is_same_folder, reason_in
from everstep.trainer.config.script import Script
from everstep.trainer.config.versions import installed_version
from everstep.trainer.features.in_place.communicators.c10d import what_torch_lacks
from everstep.trainer.features.snapshots.training_state import delayed_scaling
from everstep.trainer.hooks import copies, hooks, installation, preloading
from everstep.trainer.hooks.library import parsed_flags
from everstep.trainer.hooks.tripwires import NoHooks, ReadFailed
from everstep.trainer.inspection import reading
from everstep.trainer.inspection.inputs import InputWatch
from everstep.trainer.inspection.read_process import Died, ReadProcess, outcome_of
from everstep.trainer.inspection.stand_ins import StandIns, find_gpu
from everstep.trainer.launch.reading.command_form import variables_for_reading
from everstep.trainer.launch.reading.flags import Flags, without_hooks
from everstep.trainer.model.in_subprocess import Inconclusive
from everstep.trainer.script import code_archive
from everstep.trainer.script.execs import Exec, on_exec
from everstep.trainer.script.plain_load import PlainLoad
from everstep.trainer.script.tracebacks import users_traceback

_MAX_EXECS: Final = 5
_LAUNCHERS: Final = ("torch.distributed.run", "torch.distributed.launch")
_CRASHES: Final = (signal.SIGSEGV, signal.SIGABRT, signal.SIGFPE)


def read(question: bytes) -> Flags:
    """Return the job settings for a question of `launch.reading.flags.read_flags`."""
    script, visible, folders = msgspec.json.decode(
        question, type=tuple[Script, str | None, list[str]]
    )
    os.environ.update(variables_for_reading(script.world_size))
    notes: list[str] = []
    gpu = find_gpu(visible, notes)
    outcome, left = outcome_of(lambda process: _Read(script, gpu, process).run(*folders))
    if isinstance(outcome, _FailedAfterAsking):
        # Nothing can compute on the GPU, so a script that merely prefers one gets further without.
        second, more = outcome_of(
            lambda process: _Read(script, gpu, process, has_gpu=False).run(*folders)
        )
        has_hooks = isinstance(second, Flags) and not reason_in(second.settings, "hooks")
        outcome = second if has_hooks else outcome.answer
        left += more
    if isinstance(outcome, InputRefused):
        raise outcome
    flags: Flags = _after_death(script, outcome.code) if isinstance(outcome, Died) else outcome
    if notes:
        # The next start may be able to query the GPU.
        flags = msgspec.structs.replace(flags, notes=[*flags.notes, *notes], inputs=None)
    if left:
        flags.notes.append(
            f"WARNING: Reading the script has created {', '.join(few([*map(str, left)]))}, "
            "because it writes over 1 GiB, or passes new files to native code or another program."
        )
    return flags


def resume(kept: int) -> NoReturn:
    """Continue a read in the interpreter that the script has executed."""
    with Connection(kept) as file:
        state, code = file.recv()
    if code is not None:
        code_archive.switch_to(code)
    tolerate_missing_triton()
    _Read.run(state)


class _FailedAfterAsking(NamedTuple):
    """The outcome of a script that has asked whether there is a GPU, and has then raised."""

    answer: Flags | InputRefused


@dataclass(frozen=True)
class _Read:
    """The read of a script, after so many `execs` by scripts that used these `files`."""

    script: Script
    gpu: SimpleNamespace
    process: ReadProcess
    execs: int = 0
    files: tuple[str, ...] = ()
    has_gpu: bool = True

    def run(self, *folders: str) -> NoReturn:
        found = reading.Findings()
        before = set(sys.modules)
        hooks.attach(grids := Grids())
        watch = InputWatch()
        stand_ins = StandIns(self.gpu, is_available=self.has_gpu)

        def files() -> tuple[str, ...]:
            return *self.files, self.script.path, *_imported_since(before)

        def end(outcome: Namespace | BaseException) -> NoReturn:
            answer: Flags | InputRefused
            may_blame_gpu = stand_ins.was_asked_for_gpu and bool(found.error)
            try:
                if isinstance(outcome, BaseException):
                    raise outcome
                flags = _flags(self.script, outcome, grids, found, self.execs)
                new = tuple(str(path) for path in self.process.files.created if path.is_dir())
                # Nobody has watched a wrapper, or the script before its last `exec`.
                is_watched = not (self.script.wrapper or self.execs or found.error)
                answer = msgspec.structs.replace(
                    flags,
                    files=files(),
                    folders=new,
                    plain_load=_plain_load(outcome),
                    inputs=watch.end(files()) if is_watched else None,
                )
                found.error = found.error or _unseen_load(outcome)
            except BaseException as error:
                answer = _after_error(self.script, error, found)
            self.process.end(_FailedAfterAsking(answer) if may_blame_gpu else answer, found.error)

        def follow(made: Exec | None) -> NoReturn:
            if made is None or made.script.module in _LAUNCHERS or self.execs == _MAX_EXECS:
                why = f"the script trains in another process; exec only `{sys.executable} SCRIPT`"
                end(NoHooks(why))
            replace(self, script=made.script, execs=self.execs + 1, files=files())._exec(made)

        on_exec(self.script, follow)
        view = self.process.files
        view.install()
        for folder in folders:
            Path(folder).mkdir(parents=True, exist_ok=True)
        # `torch.save` opens its file in native code.
        view.intercept(torch.serialization, "_open_zipfile_writer", view.change)
        reading.read(self.script, stand_ins, found, end)

    def _exec(self, made: Exec) -> NoReturn:
        kept = Connection(memfd_create("read"))
        kept.send((self, code_archive.current()))
        os.lseek(kept.fileno(), 0, os.SEEK_SET)
        for descriptor in kept.fileno(), self.process.keeper:
            os.set_inheritable(descriptor, True)
        made.environment["CUDA_VISIBLE_DEVICES"] = ""
        made.start_python(f"from {__name__} import resume; resume({kept.fileno()})")


def _unseen_load(args: Namespace) -> str:
    """Return --load if the launcher would miss it there, as when the script stages it, or ""."""
    if not args.load or is_in_bucket(args.load):
        return ""
    if args.save and is_same_folder(args.load, args.save):
        return ""
    # Unlike `os`, this module sees the real files.
    return "" if posix.access(Path(args.load, TRACKER), os.F_OK) else str(args.load)


def _imported_since(before: set[str]) -> list[str]:
    new = (module for name, module in [*sys.modules.items()] if name not in before)
    # Asking a lazy module for an attribute may import it.
    paths = (getattr(it, "__dict__", {}).get("__file__") for it in (*new, sys.modules["__main__"]))
    return [path for path in paths if isinstance(path, str)]


def _after_death(script: Script, code: int) -> Flags:
    how = signal.Signals(-code).name if code < 0 else f"exit code {code}"
    if code < 0 and -code not in _CRASHES:
        raise Inconclusive(f"Reading {script.path} was ended by {how}. Check the host's memory.")
    why = (
        f"the script ended with {how} when it was read without a GPU and other ranks; let it reach "
        "pretrain while TORCHELASTIC_RUN_ID is `read`"
    )
    return msgspec.structs.replace(without_hooks(script, why), has_failed=True)


def _after_error(
    script: Script, error: BaseException, found: reading.Findings
) -> Flags | InputRefused:
    if isinstance(error, InputRefused):
        return error
    if isinstance(error, NoHooks):
        why = str(error)
    elif bug := bug_in(error):
        why = f"{bug.summary}; {REPORT_BUG}"
        found.notes.append(
            f"WARNING: This is a bug of everstep's, not of the script:\n{bug.traceback}"
        )
    else:
        return Inconclusive(f"Reading {script.path} raised:\n{users_traceback(error)}")
    args = found.bridge_loading or parsed_flags()
    load = _plain_load(args)
    flags = without_hooks(script, why, load)
    # The other notes are about flags that the hooks would have switched off.
    flags.notes.extend(note for note in found.notes if note.startswith("WARNING"))
    flags.supplied.extend(note for note in found.supplied if note.startswith("WARNING"))
    if args is not None and not (load and load.resumes):
        flags.notes.append(
            "WARNING: A restart cannot resume unless --save and --load name the same directory, "
            "without --finetune or --ckpt-step, or megatron.resume_arguments names a checkpoint."
        )
    save = absolute_path(getattr(args, "save", None))
    return msgspec.structs.replace(flags, own_save=save, has_failed=isinstance(error, ReadFailed))


def _plain_load(args: Namespace | None) -> PlainLoad | None:
    """Return what the flags say, of which a fork may lack any."""
    save = absolute_path(getattr(args, "save", None))
    if save is None or getattr(args, "skip_train", False):
        return None
    sets_iteration = getattr(args, "override_ckpt_iteration", None) is not None
    renumbers = sets_iteration or bool(getattr(args, "finetune", False))
    folder = absolute_path(getattr(args, "load", None))
    return PlainLoad(save, folder, getattr(args, "ckpt_step", None), renumbers)


def _flags(
    script: Script, args: Namespace, grids: Grids, found: reading.Findings, execs: int
) -> Flags:
    notes = found.notes
    if why := features.why_no_hooks():
        raise NoHooks(why)
    if grids.all and (why := MIMO.why_off()):
        raise NoHooks(f"{why}; use megatron-core 0.19 or newer for a MIMO model")
    notes += features.check()
    if copies.running:
        notes.append(
            f"{vars(copies.running[-1]).get('__name__')} is a copy of Megatron's loop. If it saves "
            "state in files of its own, snapshots need everstep.register_state "
            f"({MANUAL}/forks.md)."
        )
    derived = derive_settings(args, grids, script, execs=execs, torch_lacks=what_torch_lacks())
    notes += derived.notes
    notes += delayed_scaling.checkpoint_warnings(args)
    if _lacks_saver(args):
        # That package has a bound on torch, for which pip would replace an older one.
        notes.append(
            "WARNING: --async-save needs nvidia-resiliency-ext, which is missing or too old on "
            "this machine. Install it on all nodes with: python -m pip install 'everstep[nvrx]' "
            f"torch=={installed_version('torch')}"
        )
    # A wrapper or an exec starts Python only once the rank is known, so nothing can be preloaded.
    imports = () if script.wrapper or execs else tuple(found.imports)
    if not preloading.reaches_loop(imports):
        why = "the script patches a library or joins its peers before that"
        if script.wrapper:
            why = "it runs under a wrapper (--numa-binding needs none)"
        elif execs:
            why = "it executes a new Python"
        notes.append(f"Each recovery waits for the script to import Megatron, because {why}.")
    missing = installation.missing_here(args)
    path = tuple(map(str, sys.path))
    start = code_archive.Start(found.variables, execs)
    return Flags(
        derived.settings, notes, (), path, missing, imports, start=start, supplied=found.supplied
    )


def _lacks_saver(args: Namespace) -> bool:
    """Return whether asynchronous saves will fail. Each Megatron knows which versions it takes."""
    is_needed = vars(args).get("async_save") and vars(args).get("async_strategy") == "nvrx"
    saving = sys.modules.get("megatron.core.dist_checkpointing.strategies.torch")
    return bool(is_needed) and not getattr(saving, "HAVE_NVRX", True)
