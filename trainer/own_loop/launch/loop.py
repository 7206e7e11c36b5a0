"""Checks, starts and operates a job on everstep's loop."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec

from everstep.elastic.checkpoint.folder import list_checkpoints, try_to_write
from everstep.elastic.checkpoint.manifest import CheckpointId
from everstep.elastic.faults.schema import Fault
from everstep.elastic.launch.run_spec import RunSpec
from everstep.elastic.protocol.updates import UpdateRequested
from everstep.elastic.run_files.output import say
from everstep.trainer.config.run import RunConfig
from everstep.trainer.launch.job_file import JobFile
from everstep.trainer.launch.loop import Loop, Prepared
from everstep.trainer.launch.process_role import Existing, Role
from everstep.trainer.model.in_subprocess import run_in_subprocess
from everstep.trainer.own_loop.launch.faults import CAMPAIGN, unsupported
from everstep.trainer.own_loop.launch.new_stage import as_asked, staged
from everstep.trainer.own_loop.launch.resume import (
    OwnStart,
    as_begun,
    look,
    look_at_newest,
    look_for_multi_node,
    resume_errors,
)
from everstep.trainer.own_loop.launch.run_spec import run_spec
from everstep.trainer.own_loop.launch.script_job import use_checkout
from everstep.trainer.own_loop.launch.update_file import OF_THE_LAUNCH, overrides_of
from everstep.trainer.own_loop.model.metadata import model_metadata
from everstep.trainer.own_loop.model.revisions import may_differ
from everstep.trainer.own_loop.model.stage_record import may_have_other_stages
from everstep.trainer.own_loop.planning.memory import (
    adoption_problem,
    full_ep_group_problem,
    sharding_problem,
)
from everstep.trainer.weights.hf_files import download_initial


class OwnLoop(Loop[OwnStart]):
    """everstep's loop, in which the replicas restore each other's state."""

    restarts_ranks = False
    campaign = CAMPAIGN

    def choose_megatron(self) -> None:
        """Use the checkout next to the script, since this loop imports Megatron before it."""
        if self.config.script.path:
            use_checkout(self.config.script.path)

    def gpu_problems(self, present: int, *, is_short: bool) -> Iterator[str]:
        """Require a GPU for every worker, unless the job runs on CPUs."""
        if is_short:
            yield (
                f"This machine has {present} GPUs for {self.config.cluster.devices} workers "
                "(cluster.nodes x cluster.devices_per_node), but each needs its own GPU. Lower "
                "these settings, set cluster.share_gpus to gloo, or run on CPUs by hiding the GPUs "
                "with: CUDA_VISIBLE_DEVICES="
            )

    def url_problem(self, url: str) -> str | None:
        """Try to write at the URL."""
        if url.startswith("memory://"):
            return "The processes of a job do not share their memory"
        try:
            try_to_write(url)
        except Exception as error:  # Each fsspec backend has its own exceptions.
            return f"Nothing can be written there ({error or type(error).__name__})"
        return None

    def location_refusal(self, location: str, problem: str) -> str:
        """Name the job file's settings."""
        return (
            f"checkpoint.location: {location}: {problem}. Choose another location, or set "
            "checkpoint.every_steps and checkpoint.every_seconds to null to save no checkpoints."
        )

    def find_start(self, run_dir: Path, role: Role) -> OwnStart | None:
        """Look at checkpoint.location. Agents do so only if the run may change their settings."""
        config = self.config
        if role.existing is not None:
            return look(config, run_dir, new=role.existing is Existing.REFUSE)
        if role.is_launched:
            return look_at_newest(config, run_dir) if role.has_controller else None
        if (
            role.has_controller
            or role.reads_run
            or may_differ(config)
            or may_have_other_stages(config, run_dir)
        ):
            return look_for_multi_node(config, run_dir)
        return None

    def build(
        self, faults: tuple[Fault, ...], run_dir: Path, role: Role, found: OwnStart | None
    ) -> tuple[Prepared, list[str]]:
        """Build the run with the training stages and the numerics that it has had so far."""
        found = found or OwnStart()
        compared = OwnStart() if role.is_launched else found
        begun = compared if role.existing else replace(compared, earlier=None)
        config = as_begun(self.config, begun)
        stages = staged(config, compared, run_dir, is_whole=role.existing is not None)
        config, found = stages.config, replace(found, stage_notes=stages.notes)
        run = run_spec(config, faults, run_dir)
        if not role.is_launched:  # A launched process reads the files that its launcher wrote.
            model = msgspec.json.encode(model_metadata(config))
            run = replace(stages.recorded(run), inputs={"model.json": model})
        refused = list(resume_errors(compared, config, run.settings, run_dir))
        problems = [*refused, *stages.aside] if refused else stages.problems
        return Prepared(config, run, found), [*problems, *_memory_problems(run)]

    def check_initial_weights(self, config: RunConfig, run: RunSpec) -> None:
        """Check the weights, unless the run has a checkpoint of its own to resume from."""
        if list_checkpoints(run.checkpoint.location):
            return
        question = msgspec.json.encode((config.model_dump_json(), model_metadata(config).tensors))
        function = "everstep.trainer.own_loop.weights.initial:inspect_weights"
        download_initial(config)
        for note in run_in_subprocess(
            function, question, list[str], f"checking {config.checkpoint.initial}"
        ):
            say(f"checkpoint.initial: {note}", err=True)

    def config_for_children(self, run: RunSpec) -> RunConfig:
        """Return the settings with the training stages that the user asked for."""
        return as_asked(self.config, run.settings)

    def dry_run_notes(self) -> Iterator[str]:
        """Yield nothing. `everstep plan` says what a lost GPU would cost."""
        yield from ()

    def newest_saved(self, run_dir: Path) -> CheckpointId | None:
        """Return the newest checkpoint in checkpoint.location."""
        return look_at_newest(self.config, run_dir).newest

    def checked_update(
        self, request: UpdateRequested, file: Path | None, run_dir: Path
    ) -> UpdateRequested:
        """Refuse the options for scripts, and turn a job file into settings."""
        is_for_script = request.arguments or request.replaces_all or request.keeps_code
        if is_for_script or not (file or request.overrides):
            raise ValueError(
                f"The job in {run_dir} runs everstep's loop, where an update changes settings, and "
                "not a script's flags or code. Give --file with the edited job file, or --set, as "
                f"in `everstep update {run_dir} --set train.learning_rate=1e-4`."
            )
        if file is None:
            return request
        overrides = overrides_of(file, request.overrides, self.config)
        return msgspec.structs.replace(request, overrides=overrides, replaces_all=True)

    def file_update(self, id: str, file: JobFile, changes: Mapping[str, Any]) -> UpdateRequested:
        """Follow the file like `everstep update --file`, but ignore none of its sections."""
        file.refuse_any([name for name in changes if name.partition(".")[0] in OF_THE_LAUNCH])
        overrides = overrides_of(file.path, (), self.config)
        return UpdateRequested(id, replaces_all=True, overrides=overrides, is_dry_run=not changes)

    def rollback_problem(self) -> str | None:
        """Point to the option that does the same at a resume."""
        return (
            "runs everstep's own loop. Stop it, and resume it with `--from-step STEP`. To skip "
            "batches, list them in data.leave_out."
        )

    def has_single_copy(self, replicas: int) -> bool:
        """Return whether only one replica or EP group is left."""
        return replicas == self._replicas_per_copy

    def dispensable_nodes(self, replicas: int, hosted: Mapping[int, set[int]]) -> list[int]:
        """Return the nodes on which at least one replica or EP group has no GPU."""
        size = self._replicas_per_copy
        return sorted(
            node
            for node, here in hosted.items()
            if len({replica // size for replica in here}) < replicas // size
        )

    def fault_prerequisites(self, replicas: int, dispensable: list[int]) -> dict[str, bool]:
        """Count the copies of the state that the replicas hold."""
        config = self.config
        copies = min(replicas, config.train.optimizer_copies or 3)
        if config.parallel.shares_experts:
            ep_groups = replicas // config.parallel.ep_group
            copies = min(copies, ep_groups if ep_groups > 1 else 1 + config.train.optimizer_mirrors)
        return {
            "replicas": copies > 1,
            "nodes": copies > 1 and bool(dispensable),
            "majority": copies > 2 and bool(config.sdc.every_steps),
            "reruns": config.rerun.mode == "validate_results",
        }

    def fault_problems(self, fault: Fault) -> Iterable[str]:
        """Refuse faults in components and phases that the job does not have."""
        return unsupported(fault, self.config.parallel, self.config.checkpoint)

    @property
    def _replicas_per_copy(self) -> int:
        parallel = self.config.parallel
        return parallel.ep_group if parallel.shares_experts else 1


def _memory_problems(run: RunSpec) -> Iterator[str]:
    if problem := full_ep_group_problem(run.shape):
        yield (
            f"parallel.expert: The model does not fit, because {problem}. Raise parallel.expert or "
            "parallel.pipeline."
        )
    elif problem := adoption_problem(run.shape) or sharding_problem(run.shape):
        print(f"WARNING: {problem}", file=sys.stderr)
