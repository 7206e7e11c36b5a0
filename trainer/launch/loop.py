"""The interface through which the launcher and the commands use a job's training loop.

`megatron` and `trainer.own_loop.launch` implement it, and `loops.loop_of` chooses between them.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, ClassVar, Generic, NamedTuple, TypeVar

from everstep.elastic.checkpoint.manifest import CheckpointId
from everstep.elastic.faults.campaign import CampaignRules
from everstep.elastic.faults.checks import check_faults
from everstep.elastic.faults.schema import Fault
from everstep.elastic.launch.run_spec import RunSpec
from everstep.elastic.protocol.plan import NoPlan
from everstep.elastic.protocol.updates import UpdateRequested
from everstep.trainer.config.run import RunConfig
from everstep.trainer.launch.job_file import JobFile
from everstep.trainer.launch.process_role import Role
from everstep.trainer.launch.resume import Resumable

Found = TypeVar("Found", bound=Resumable)


class Prepared(NamedTuple):
    """A run with everything that it needs to start.

    `config` includes the run's training stages and padded vocabulary. `run` is given to all of the
    run's processes, and `found` has the earlier run and the checkpoints to resume from.
    """

    config: RunConfig
    run: RunSpec
    found: Resumable


class Loop(ABC, Generic[Found]):
    """The training loop of the job that `config` describes."""

    restarts_ranks: ClassVar[bool]
    """Whether a new plan ends the training processes."""
    campaign: ClassVar[CampaignRules]
    """What `everstep chaos` can do."""
    resumes_on_fewer_nodes: ClassVar[bool] = False
    """Whether a launch continues with the nodes that it gets, or that outlive its etcd."""

    def __init__(self, config: RunConfig) -> None:
        self.config = config

    def choose_megatron(self) -> None:
        """Select the Megatron that the job imports, unless the script does that itself."""

    # Preflight checks

    @abstractmethod
    def gpu_problems(self, present: int, *, is_short: bool) -> Iterator[str]:
        """Yield why `present` GPUs will not do. `is_short` means some, but too few."""

    def store_connections(self) -> int:
        """Return the most connections that one process serves while the ranks meet or train."""
        return self.config.cluster.devices + self.config.cluster.nodes

    @abstractmethod
    def url_problem(self, url: str) -> str | None:
        """Return why checkpoints cannot be saved at a URL, or None if they can."""

    @abstractmethod
    def location_refusal(self, location: str, problem: str) -> str:
        """Return the error message for a checkpoint location that has `problem`."""

    # Starting and resuming

    @abstractmethod
    def find_start(self, run_dir: Path, role: Role) -> Found | None:
        """Find what to resume from, or return None if `role` need not know. Raises NotResumable."""

    @abstractmethod
    def build(
        self, faults: tuple[Fault, ...], run_dir: Path, role: Role, found: Found | None
    ) -> tuple[Prepared, list[str]]:
        """Build the run, and list the reasons why it cannot start from what was `found`.

        A launched process leaves that comparison to its launcher. Raises ValueError or OSError if
        the data, the model or the code cannot be used.
        """

    def check_initial_weights(self, config: RunConfig, run: RunSpec) -> None:
        """Raise ModelRefused if a prepared run cannot load what checkpoint.initial names."""

    @abstractmethod
    def config_for_children(self, run: RunSpec) -> RunConfig:
        """Return the settings from which a child process builds the same `run` again."""

    @abstractmethod
    def dry_run_notes(self) -> Iterator[str]:
        """Yield the notes that --dry-run prints above the job file."""

    @abstractmethod
    def newest_saved(self, run_dir: Path) -> CheckpointId | None:
        """Return the checkpoint from which the job would resume if it were started again now."""

    def may_have_saved_after(self, step: int, run_dir: Path, code: int) -> bool:
        """Return whether a job that ended with this exit code would now resume beyond `step`."""
        newest = self.newest_saved(run_dir)
        return newest is not None and newest.step > step

    def throughput_on(self, run: RunSpec, nodes: int) -> float | NoPlan:
        """Return the job's speed on this many healthy nodes, relative to its full size."""
        is_enough = nodes * run.cluster.devices_per_node >= run.shape.workers
        return 1.0 if is_enough else NoPlan("it needs all its nodes")

    # Commands for a running job

    @abstractmethod
    def checked_update(
        self, request: UpdateRequested, file: Path | None, run_dir: Path
    ) -> UpdateRequested:
        """Return the request that `everstep update` sends, given its --file. Raises ValueError."""

    @abstractmethod
    def file_update(self, id: str, file: JobFile, changes: Mapping[str, Any]) -> UpdateRequested:
        """Return the update for the `changes` of an edited job file. Raises ValueError."""

    @abstractmethod
    def rollback_problem(self) -> str | None:
        """Return why `everstep rollback` does not apply, as the words after "The job"."""

    @abstractmethod
    def has_single_copy(self, replicas: int) -> bool:
        """Return whether shrinking to `replicas` leaves no second copy of the training state."""

    # Injected faults

    @abstractmethod
    def dispensable_nodes(self, replicas: int, hosted: Mapping[int, set[int]]) -> list[int]:
        """Return the nodes whose loss costs no state. `hosted` has the replicas on each node."""

    @abstractmethod
    def fault_prerequisites(self, replicas: int, dispensable: list[int]) -> dict[str, bool]:
        """Return whether the job meets those of `campaign.LACKS` that depend on the loop."""

    @abstractmethod
    def fault_problems(self, fault: Fault) -> Iterable[str]:
        """Return the reasons why this loop cannot inject a fault."""

    def check_faults(self, faults: Iterable[Fault]) -> None:
        """Raise FaultsError unless every fault can fire in this job."""
        config = self.config
        train = self.config.train
        sizes = config.parallel, config.cluster, train.steps, train.global_batch_size
        check_faults(faults, *sizes, config.store, self.fault_problems)
