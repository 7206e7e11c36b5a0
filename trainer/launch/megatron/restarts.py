"""Checks, starts and operates a job whose command everstep can only restart."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace
from pathlib import Path

from everstep.elastic.faults.schema import Fault, FaultInjection, NodeTarget, SlotTarget
from everstep.elastic.protocol.updates import UpdateRequested
from everstep.trainer.launch.exit_codes import ExitCode
from everstep.trainer.launch.megatron.loop import MegatronLoop
from everstep.trainer.launch.megatron.start import MegatronStart
from everstep.trainer.launch.process_role import Existing, Role
from everstep.trainer.launch.resume import NotResumable, earlier_run
from everstep.trainer.model.megatron_shape import obstacles_of
from everstep.trainer.script import code_archive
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
        if not (role.has_controller or role.reads_run):
            return None
        new = None if role.existing is None else role.existing is Existing.REFUSE
        earlier = earlier_run(run_dir, new, self.config.checkpoint.timeout_seconds)
        megatron = self.config.megatron
        # A job gives up its hooks only where the plain command resumes the run.
        is_meant = megatron.protection == "restarts" or megatron.facts_from != "read"
        had_none = earlier is not None and earlier.config.get("megatron", {}).get("why_no_hooks")
        if earlier is not None and earlier.committed_steps and not (is_meant or had_none):
            raise NotResumable(
                f"The run in {run_dir} has followed its steps so far, but can now only be "
                f"restarted, because {megatron.why_no_hooks}. To accept that, give --set "
                "megatron.protection=restarts, and have the script load the run's checkpoint."
            )
        return _CommandStart(earlier)

    def _start_problems(self, found: MegatronStart, run_dir: Path) -> Iterator[str]:
        """Ignore the --save of a run that had hooks, since only the script knows it now."""
        earlier = found.earlier and replace(found.earlier, config={})
        return super()._start_problems(replace(found, earlier=earlier), run_dir)

    def _code(self, role: Role) -> None:
        """Keep no copy of the code, because the command reads its files itself."""
        code_archive.release()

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
