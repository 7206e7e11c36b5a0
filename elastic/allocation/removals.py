"""The rules for a node that Slurm has set DOWN, and so removed from the job. This module is pure.

With --no-kill, the job keeps running on its other nodes. If the node was only cut off, its
processes live on, and can reach the job again before Slurm reaches them. Slurm kills them once it
does: with the request that it made at the removal (`kill_step_on_node`), or when the node next
registers (`validate_jobs_on_node`), which may be half an hour after its return.

That request also kills the batch script, up to Slurm 25.05. Slurm then ends the whole job as
FAILED, and does not requeue it. That node's slurmd also takes the script for running until it is
restarted. If the same job's script came there again, Slurm would drain the node and hold the job.
"""

from __future__ import annotations

from dataclasses import dataclass

ANSWER_SECONDS = 3.0
"""The longest time for which a node that returns waits for Slurm to say whether it may rejoin."""
QUESTIONS = 12
QUESTION_SECONDS = 15.0
"""It rejoins meanwhile, and repeats the question, since Slurm's network may return later."""
KILL_RETRY_SECONDS = 75.0
"""The time after a node's return within which Slurm may repeat that request (RPC_RETRY_INTERVAL).
It names only the job and the step, so it would also hit the job's next allocation."""
SCRIPT_FAILURES = ("JobLaunchFailure", "RaisedSignal", "NonZeroExitCode")
"""The reasons of a job whose batch script has died. Slurm 22.05 gives the first for a signal. After
scancel, a preemption or the time limit, the reason is none of these."""


@dataclass(frozen=True, slots=True)
class JobStatus:
    """What Slurm says about the job of this allocation."""

    state: str
    reason: str
    is_requeued: bool
    """Whether the job has been requeued since, so that the rest is about a later allocation."""
    nodes: frozenset[str]
    """The job's nodes, or none if they are unknown."""
    script_node: str
    """The node that was given the batch script, or "" in an interactive job."""
    excluded: str
    """The job's --exclude."""

    def has_removed(self, node: str) -> bool:
        """Return whether Slurm is certain to kill this allocation's processes on `node` alone."""
        if self.is_requeued:
            return self.state in ("PENDING", "RUNNING")
        return self.state == "RUNNING" and self._lacks(node)

    @property
    def has_script_node(self) -> bool:
        """Whether the batch script's node is still the job's, as far as Slurm says."""
        return not self._lacks(self.script_node)

    @property
    def is_running(self) -> bool:
        """Whether this allocation still runs."""
        return self.state == "RUNNING" and not self.is_requeued

    @property
    def has_failed_with_script_node(self) -> bool:
        """Whether Slurm is ending this allocation only because it has removed the script's node."""
        has_failed = self.state == "COMPLETING" and self.reason.startswith(SCRIPT_FAILURES)
        return has_failed and not self.is_requeued and not self.has_script_node

    @property
    def without_script_node(self) -> str:
        """The change for `scontrol update` that keeps the job off the script's node for good."""
        return f"ExcNodeList={','.join(filter(None, (self.excluded, self.script_node)))}"

    def _lacks(self, node: str) -> bool:
        return bool(self.nodes and node) and node not in self.nodes
