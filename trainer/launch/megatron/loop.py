"""Checks, starts and operates a job on Megatron's loop."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from everstep.elastic.agent.spawn import EarlyServer
from everstep.elastic.checkpoint.manifest import CheckpointId
from everstep.elastic.faults.schema import Fault
from everstep.elastic.launch.code import Code
from everstep.elastic.launch.run_spec import RunSpec
from everstep.elastic.planning.megatron.choice import choose_on_nodes
from everstep.elastic.planning.megatron.forecast import outcome_of_loss
from everstep.elastic.protocol.plan import NoPlan
from everstep.elastic.protocol.updates import UpdateRequested
from everstep.ntp.layout.model_metadata import ModelRefused
from everstep.trainer.config.checkpoint_flags import TRAINS_NOTHING
from everstep.trainer.config.payload import Payload
from everstep.trainer.config.run import RunConfig
from everstep.trainer.launch.exit_codes import ExitCode
from everstep.trainer.launch.gpu_count import count_accelerators
from everstep.trainer.launch.job_code import final_code, unread_code
from everstep.trainer.launch.job_file import JobFile
from everstep.trainer.launch.loop import Loop, Prepared
from everstep.trainer.launch.megatron import flags as megatron_flags
from everstep.trainer.launch.megatron import head_start
from everstep.trainer.launch.megatron.command_digest import command_digest
from everstep.trainer.launch.megatron.command_form import missing_program
from everstep.trainer.launch.megatron.faults import CAMPAIGN, unsupported
from everstep.trainer.launch.megatron.hints import job_code
from everstep.trainer.launch.megatron.history import History
from everstep.trainer.launch.megatron.ordered_start import check_same_data
from everstep.trainer.launch.megatron.resume import look_at_save, start_problems
from everstep.trainer.launch.megatron.start import MegatronStart
from everstep.trainer.launch.megatron.update_file import update_of
from everstep.trainer.launch.process_role import Existing, Role
from everstep.trainer.launch.resume import BRIEF_SECONDS, NotResumable
from everstep.trainer.launch.run_spec import common_spec, for_workers
from everstep.trainer.megatron_loop import entry
from everstep.trainer.model.job_shape import cluster_devices, job_shape
from everstep.trainer.model.megatron_shape import obstacles_of
from everstep.trainer.process.accelerators import accelerator_of
from everstep.trainer.script import code_archive
from everstep.trainer.views.plan_formatting import after_a_loss
from everstep.trainer.views.plan_megatron import gpu_memory_warning, host_memory_need
from everstep.trainer.views.progress_text import no_snapshots
from everstep.trainer.views.recoveries_text import how_ranks_recover


class MegatronLoop(Loop[MegatronStart]):
    """Megatron's loop, in which the script trains, and the agents keep snapshots of its state."""

    restarts_ranks = True
    campaign = CAMPAIGN
    resumes_on_fewer_nodes = True

    def gpu_problems(self, present: int, *, is_short: bool) -> Iterator[str]:
        """Require a GPU for every rank and spare."""
        if present == 0:
            yield (
                "Megatron's loop runs on GPUs, but torch would find none on this machine. Start "
                "the job on a machine with GPUs, try a tiny model with `everstep emulate`, or use "
                "`everstep megatron --loop everstep`."
            )
        if is_short:
            yield (
                f"This machine has {present} GPUs for {self.config.cluster.devices} ranks and "
                "spares (--nnodes x --nproc-per-node), but each needs its own GPU. Lower these "
                "options."
            )

    def store_connections(self) -> int:
        """Count those of rank 0's TCPStore: each rank has one for torch, votes and guests."""
        each = 1 if self.config.megatron.why_no_hooks else 3
        return each * self.config.cluster.devices

    def url_problem(self, url: str) -> str | None:
        """Refuse every URL."""
        return "This is a URL, but everstep needs the checkpoints in a directory that all nodes see"

    def location_refusal(self, location: str, problem: str) -> str:
        """Name the script's flag."""
        return f"--save {location}: {problem}. Choose another directory."

    def find_start(self, run_dir: Path, role: Role) -> MegatronStart | None:
        """Look at --save and --load."""
        if not (role.has_controller or role.reads_run):
            return None
        new = None if role.existing is None else role.existing is Existing.REFUSE
        seconds = self.config.checkpoint.timeout_seconds
        found = look_at_save(self.config, run_dir, new=new, seconds=seconds)
        may_be_running = role.is_launched or not role.nodes
        check_same_data(found, self.config, run_dir, may_be_running=may_be_running)
        return found

    def build(
        self, faults: tuple[Fault, ...], run_dir: Path, role: Role, found: MegatronStart | None
    ) -> tuple[Prepared, list[str]]:
        """Build the run without opening the data or the model, which the ranks do themselves."""
        config = self.config
        found = found or MegatronStart()
        code = self._code(role)
        # torchrun sets this too. The fork server imports torch, so it must inherit the variable.
        if config.cluster.devices_per_node > 1:
            os.environ.setdefault("OMP_NUM_THREADS", "1")
        payload = Payload(config=for_workers(config, run_dir), corpus="")
        run = common_spec(config, faults, run_dir, entry.worker_main, payload, code)
        run = replace(
            run,
            preload=head_start.PRELOAD,
            early_server=self._early_server(role),
            has_snapshots=True,
            save=run.checkpoint.location if run.checkpoint.is_on else "",
            loop="megatron",
            obstacles=obstacles_of(config),
            command_digest=command_digest(config),
            is_moe=bool(config.megatron.expert_sizes),
        )
        problems = [] if role.is_launched else list(self._start_problems(found, run_dir))
        assert config.script.called is not None
        if role.nodes and (missing := missing_program(config.script.called)):
            problems.append(missing)
        return Prepared(config, run, found), problems

    def _early_server(self, role: Role) -> EarlyServer | None:
        """Tell the processes that have a head start what the job is."""
        if (begun := head_start.current) is None:
            return None
        config = self.config
        if role.existing is not None and config.store.kind != "memory":
            # This launcher's agents are processes of their own.
            begun.end()
            return None
        present = count_accelerators() or 0
        gpus = {}
        # Only its worker can find the CPUs that a rank is bound to before it imports anything.
        for device in () if config.script.numa_binding else cluster_devices(config):
            if device.node in role.nodes:
                with suppress(ValueError):
                    if (gpu := accelerator_of(device, config.cluster, present)) is not None:
                        gpus[device] = gpu
        begun.confirm(code_archive.current(), gpus)
        return begun.take

    def _start_problems(self, found: MegatronStart, run_dir: Path) -> Iterator[str]:
        return start_problems(found, self.config, run_dir)

    def _code(self, role: Role) -> Code | None:
        script = self.config.script.called
        kept = code_archive.current()
        if role.nodes and script and kept and kept.lacks_values:
            # Only the script knows where its secrets are. Without them, nothing is preloaded.
            with suppress(ModelRefused):
                final_code((), (), megatron_flags.read_flags(script).imports)
        # Importing the script may need a GPU's driver, which a controller's own host may lack.
        may_read = role.nodes or role.is_launched
        return job_code(self.config) if may_read else unread_code(self.config)

    def config_for_children(self, run: RunSpec) -> RunConfig:
        """Return the job's settings, which a resume does not change."""
        return self.config

    def dry_run_notes(self) -> Iterator[str]:
        """Name the level of protection, the cost of a lost GPU, and the memory that is needed."""
        config = self.config
        yield str(obstacles_of(config).protection)
        yield how_ranks_recover(config.megatron)
        shape = job_shape(config)
        devices = cluster_devices(config)
        yield after_a_loss(shape, devices, config.checkpoint.is_on)
        outcomes = [outcome_of_loss(shape, devices, devices[:1])]
        if warning := gpu_memory_warning(shape, outcomes):
            yield warning
        if need := host_memory_need(config, outcomes):
            yield need
        if config.megatron.why_no_snapshots == TRAINS_NOTHING:
            return
        if why := config.megatron.without_snapshots:
            yield no_snapshots(why, config.checkpoint.is_on)
        elif sign := config.megatron.sign_of_trouble:
            yield f"WARNING: The job trusts its snapshots, although {sign.partition('; ')[0]}."

    def newest_saved(self, run_dir: Path) -> CheckpointId | None:
        """Return the newest checkpoint or snapshot in --save."""
        with suppress(NotResumable):
            return look_at_save(self.config, run_dir, new=None, seconds=BRIEF_SECONDS).newest
        return None

    def may_have_saved_after(self, step: int, run_dir: Path, code: int) -> bool:
        """Count a save after a rollback as progress, even if it is of an earlier step."""
        with suppress(OSError):
            if code == ExitCode.SAVED and History(run_dir).has_rolled_back:
                return True
        return super().may_have_saved_after(step, run_dir, code)

    def throughput_on(self, run: RunSpec, nodes: int) -> float | NoPlan:
        """Ask the planner."""
        choice = choose_on_nodes(run.shape, nodes, run.cluster.devices_per_node)
        return choice if isinstance(choice, NoPlan) else choice.throughput

    def checked_update(
        self, request: UpdateRequested, file: Path | None, run_dir: Path
    ) -> UpdateRequested:
        """Refuse a job file."""
        if file is not None:
            raise ValueError(
                f"--file: The job in {run_dir} runs Megatron's loop, which takes flags instead of "
                f"a job file. Give the new flags, as in `everstep update {run_dir} -- --lr 1e-4`."
            )
        return request

    def file_update(self, id: str, file: JobFile, changes: Mapping[str, Any]) -> UpdateRequested:
        """Replace the script's arguments, and keep its code."""
        return update_of(id, file, changes, self.config)

    def rollback_problem(self) -> str | None:
        """Accept the command."""
        return None

    def has_single_copy(self, replicas: int) -> bool:
        """Return whether the job shrinks to one node, which then holds all snapshots."""
        parallel = self.config.parallel
        devices = replicas * parallel.tensor * parallel.pipeline
        return devices <= self.config.cluster.devices_per_node < parallel.devices

    def dispensable_nodes(self, replicas: int, hosted: Mapping[int, set[int]]) -> list[int]:
        """Return all nodes if there are several, as each one's snapshots are copied to another."""
        return sorted(hosted) if len(hosted) > 1 else []

    def fault_prerequisites(self, replicas: int, dispensable: list[int]) -> dict[str, bool]:
        """Count the snapshots as the second copy of the state."""
        parallel = self.config.parallel
        megatron = self.config.megatron
        # A NaN spreads to all GPUs of its replica.
        is_alone = parallel.tensor * parallel.pipeline * megatron.replicas_together == 1
        return {
            "replicas": True,
            "nodes": bool(dispensable),
            "reruns": is_alone and not megatron.modules,
        }

    def fault_problems(self, fault: Fault) -> Iterable[str]:
        """Refuse faults in those parts of a step that only Megatron sees."""
        return unsupported(fault, self.config.checkpoint)
