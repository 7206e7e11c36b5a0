"""Checks, starts and operates a job whose command everstep can only restart."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from pathlib import Path

from everstep.elastic.faults.schema import Fault, FaultInjection, NodeTarget, SlotTarget
from everstep.elastic.protocol.updates import UpdateRequested
from everstep.trainer.launch.exit_codes import ExitCode
from everstep.trainer.launch.megatron.loop import MegatronLoop
from everstep.trainer.launch.megatron.start import MegatronStart
from everstep.trainer.launch.process_role import Role
from everstep.trainer.launch.resume import NotResumable
from everstep.trainer.model.megatron_shape import obstacles_of
from everstep.trainer.script import snapshot
from everstep.trainer.views.plan_megatron import restart_after_a_loss


class _CommandStart(MegatronStart):
    def describe(self, run_dir: Path) -> str | None:
        if self.earlier is None:
            return None
        return f"{run_dir} has a run. The command starts again, and must load its own checkpoint."


class RestartsLoop(MegatronLoop):
    """A command that runs untouched. everstep knows neither its steps nor its checkpoints."""

    def gpu_problems(self, present: int, *, is_short: bool) -> Iterator[str]:
        """Accept a machine without GPUs, as torchrun does."""
        if present:
            yield from super().gpu_problems(present, is_short=is_short)

    def find_start(self, run_dir: Path, role: Role) -> MegatronStart | None:
        """Refuse a run whose newest state only the hooks could find."""
        if (found := super().find_start(run_dir, role)) is None:
            return None
        if found.earlier is not None and found.earlier.committed_steps:
            raise NotResumable(
                f"The run in {run_dir} has followed its steps so far, but can now only be "
                f"restarted, because {self.config.megatron.why_no_hooks}. To accept that, choose "
                "another --run-dir, and have the script load the run's checkpoint."
            )
        return _CommandStart(found.earlier)

    def _code(self, role: Role) -> None:
        """Keep no copy of the code, because the command reads its files itself."""
        snapshot.release()

    def dry_run_notes(self) -> Iterator[str]:
        """Name the level of protection, and say what a lost GPU would cost."""
        yield str(obstacles_of(self.config).protection)
        yield restart_after_a_loss(self.config)

    def may_have_saved_after(self, step: int, run_dir: Path, code: int) -> bool:
        """Assume that a command has saved if it ran until it was stopped, as by a time limit."""
        return code == ExitCode.INTERRUPTED

    def checked_update(
        self, request: UpdateRequested, file: Path | None, run_dir: Path
    ) -> UpdateRequested:
        """Refuse every update, since only a committed step could show that it works."""
        raise ValueError(
            f"The job in {run_dir} cannot be updated, because everstep only restarts its command. "
            "Stop the job, and start it with the new command."
        )

    def rollback_problem(self) -> str | None:
        """Refuse the command, since the script decides what it loads."""
        return (
            "cannot be rolled back, because everstep only restarts its command. Stop it, and have "
            "the script load an earlier checkpoint."
        )

    def fault_problems(self, fault: Fault) -> Iterable[str]:
        """Accept only the kill of a worker or a node, at no particular step."""
        is_kill = fault.kind is FaultInjection.SIGKILL
        has_step = fault.at_step is not None or fault.heal_at_step
        if has_step or not (is_kill and isinstance(fault.target, SlotTarget | NodeTarget)):
            yield (
                "everstep only restarts this command, and does not see its steps. While the job "
                "runs, `everstep inject` can end a worker with sigkill."
            )
