"""Chooses the training loop for a script whose command does not name one (docs/own-loop/index.md).

Megatron's loop is the default. A run that has begun stays on its loop. A command that only
everstep's loop can run gets everstep's loop.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple

from everstep.elastic.checkpoint.megatron_tracker import TRACKER
from everstep.elastic.faults.faults_file import load_faults
from everstep.elastic.faults.schema import Fault, FaultsError
from everstep.ntp.layout.model_metadata import ModelRefused
from everstep.trainer.config.file import ConfigError, overridden
from everstep.trainer.config.megatron_checks import is_of_own_loop
from everstep.trainer.config.run import RunConfig
from everstep.trainer.launch.gpu_count import count_accelerators
from everstep.trainer.launch.loops import loop_named
from everstep.trainer.launch.megatron.flags import Flags
from everstep.trainer.launch.megatron.hidden_runs import leave_pointer
from everstep.trainer.launch.megatron.source_search import names_a_loop
from everstep.trainer.launch.resume import has_everstep_checkpoints, loop_of_run
from everstep.trainer.model.in_subprocess import Inconclusive
from everstep.trainer.script import code_archive
from everstep.trainer.weights.find_checkpoint import newest_checkpoint

NO_GPUS: Final = "this machine has no GPUs"
_EMULATE: Final = "To try Megatron's loop here, begin with: everstep emulate --gpus N --"


class ScriptJob(NamedTuple):
    """A script's job for one of the two training loops, with notes about the script's flags."""

    config: RunConfig
    notes: list[str]
    flags: Flags | None = None
    """The flags that were read for Megatron's loop."""
    why: str = ""
    """A phrase that says why the job has its loop, or "" if that was named or is the default."""
    is_default: bool = False
    """Whether Megatron's loop was chosen only because it is the default."""

    @property
    def run_dir(self) -> Path | None:
        """The default run directory. A job without hooks must not bypass a run in its --save."""
        if self.flags and self.flags.own_save and loop_of_run(Path(self.flags.own_save, "run")):
            return Path(self.flags.own_save, "run")
        return default_run_dir(self.config)

    @property
    def ignored_options(self) -> list[str]:
        """A sentence for each of torchrun's options that has no effect on the job's loop."""
        if self.config.on_megatron_loop or not self.config.health.max_restarts:
            return []
        return ["Ignoring --max-restarts, which applies only to Megatron's loop."]

    @property
    def choice(self) -> str:
        """A sentence that says why the job was given everstep's loop, or "" if it was not."""
        if self.config.on_megatron_loop or not self.why:
            return ""
        return f"The job runs on everstep's loop, because {self.why.removesuffix('.')}."

    @property
    def warning(self) -> str:
        """A banner if the job gets everstep's loop without having named it, or else ""."""
        if not self.choice:
            return ""
        emulate = f"{_EMULATE}\n" if self.why == NO_GPUS else ""
        return (
            f"{'!' * 78}\nWARNING: THIS JOB DOES NOT TRAIN AS IT WOULD UNDER TORCHRUN.\n"
            f"{self.choice}\n"
            "That loop has other initial weights, numerics and checkpoints than Megatron's.\n"
            f"{emulate}"
            f"Give --loop megatron to rule it out, or --loop everstep to confirm it.\n{'!' * 78}"
        )


def default_run_dir(config: RunConfig) -> Path | None:
    """Return the directory `run` next to a script's checkpoints, or None without --save.

    Megatron ignores it, as it looks only at its tracker files and at the directories iter_N and
    release.
    """
    location = Path(config.checkpoint.location)
    return location / "run" if location.is_absolute() else None


def note_default_run_dir(config: RunConfig) -> None:
    """Let the same command find that directory again, even if it cannot read the script then."""
    if config.on_megatron_loop:
        leave_pointer(config.script.called, config.checkpoint.location)


@dataclass(frozen=True, kw_only=True)
class Command(ABC):
    """A command that runs a training script, on Megatron's loop or on everstep's.

    `run_dir` is None for the default. A dry run does not train, and may be meant for another
    machine.
    """

    overrides: Sequence[str] = ()
    faults: Path | None = None
    run_dir: Path | None = None
    is_dry_run: bool = False

    @abstractmethod
    def on(self, loop: str) -> ScriptJob:
        """Return the command's job for the training loop `loop`.

        Raises ModelRefused or ConfigError if that loop cannot run the job.
        """

    @abstractmethod
    def try_own_loop(self) -> None:
        """Raise ModelRefused if everstep's loop cannot read the script.

        That loop's own read lets the script change files, which a mistyped flag must not cause.
        """

    def needs_megatron(self) -> bool:
        """Return whether everstep's loop is out of the question, without running the script."""
        return False


def chosen_job(command: Command) -> ScriptJob:
    """Choose Megatron's or everstep's loop for a command, and return the job. Raises ValueError."""
    if command.run_dir is not None and (begun := loop_of_run(command.run_dir)):
        why = f"the run in {command.run_dir} began on it"
        return command.on(begun)._replace(why=why)
    if command.needs_megatron():
        job = command.on("megatron")
        if why := next(_obstacles(job.config, None), ""):
            raise ModelRefused(f"{why}, and everstep's loop cannot run this command.")
        return job
    job = _new_job(command)
    # Only the flags say where the checkpoints and the default run directory are.
    if (kept := _kept_loop(command, job)) is None:
        return job
    loop, why = kept
    job = job if loop == job.config.script.loop else command.on(loop)
    return job._replace(why=why, is_default=False)


def _kept_loop(command: Command, job: ScriptJob) -> tuple[str, str] | None:
    """Return the loop that the run must stay on and the reason, or None for a new run."""
    run_dir = command.run_dir or job.run_dir
    save = (job.flags.own_save if job.flags else None) or job.config.checkpoint.location
    if run_dir is not None and (begun := loop_of_run(run_dir)):
        return begun, f"the run in {run_dir} began on it"
    if has_everstep_checkpoints(save):
        return "everstep", f"--save {save} has its checkpoints"
    return None


def _new_job(command: Command) -> ScriptJob:
    if count_accelerators() == 0 and not command.is_dry_run:
        return _with_own_training(command) or _on_everstep(command, NO_GPUS)
    if names := [name for name in _names(overridden(command.overrides)) if is_of_own_loop(name)]:
        return _on_everstep(command, f"Megatron's loop does not take --set {', '.join(names)}")
    try:
        job = command.on("megatron")
    except Inconclusive:
        # The run would stay on everstep's loop, even if the script can be read a moment later.
        raise
    except (ModelRefused, ConfigError) as error:
        return _after_refusal(command, str(error))
    if job.config.megatron.why_no_hooks:
        # What a fork lacks must not give a new run other numerics and checkpoints.
        return job
    if why := next(_obstacles(job.config, command.faults), ""):
        return _on_everstep(command, why)
    if job.flags and job.flags.missing and not command.is_dry_run:
        with suppress(ModelRefused, ConfigError):
            command.try_own_loop()
            return command.on("everstep")._replace(why=job.flags.missing)
    return job._replace(is_default=True)


def _with_own_training(command: Command) -> ScriptJob | None:
    """Return the job of a script that trains by itself, which only Megatron's read can stop."""
    if (code := code_archive.current()) is not None and not names_a_loop(code):
        with suppress(ModelRefused, ConfigError):
            if (job := command.on("megatron")).config.megatron.why_no_hooks:
                return job
    return None


def _on_everstep(command: Command, why: str) -> ScriptJob:
    try:
        return command.on("everstep")._replace(why=why)
    except ModelRefused as error:
        emulate = f" {_EMULATE}" if why == NO_GPUS else ""
        raise ModelRefused(
            f"{error}\nThe job was given everstep's loop, because {why.removesuffix('.')}. On "
            f"GPUs, Megatron's loop accepts all flags.{emulate}"
        ) from None


def _after_refusal(command: Command, refusal: str) -> ScriptJob:
    """Fall back to everstep's own training loop for a job that cannot run on Megatron's."""
    try:
        command.try_own_loop()
        return command.on("everstep")._replace(why=f"Megatron's loop refuses it: {refusal}")
    except (ModelRefused, ConfigError):
        # Whoever wants the frozen loop gets its refusal with --loop everstep.
        raise ModelRefused(refusal) from None


def _obstacles(config: RunConfig, faults: Path | None) -> Iterator[str]:
    """Yield the reasons why the job needs everstep's loop although Megatron accepts its flags."""
    load = config.megatron.load
    for folder in filter(None, (load.folder, load.pretrained)):
        # Megatron would find no checkpoint there, and start from random weights.
        with suppress(ValueError, OSError):
            if not Path(folder, TRACKER).exists() and newest_checkpoint(folder):
                yield f"Megatron cannot load everstep's checkpoints in {folder}"
    injected = load_faults(faults) if faults else ()
    here, there = (_fault_problems(config, injected, loop) for loop in ("megatron", "everstep"))
    for problem in (line for line in here if line not in there):
        yield f"Megatron's loop does not take --faults {faults}: {problem}"


def _fault_problems(config: RunConfig, faults: tuple[Fault, ...], loop: str) -> list[str]:
    try:
        loop_named(loop)(config).check_faults(faults)
    except FaultsError as error:
        return str(error).splitlines()
    return []


def _names(settings: dict[str, object], section: str = "") -> Iterator[str]:
    """Yield the dotted names of nested settings."""
    for name, value in settings.items():
        if isinstance(value, dict):
            yield from _names(value, f"{section}{name}.")
        else:
            yield f"{section}{name}"
