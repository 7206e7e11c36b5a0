"""Patches for `jobs.run_job` that cause failures which a faults file cannot express."""

import os
import posix
import threading
from contextlib import suppress
from pathlib import Path

import psutil

WAIT_SECONDS = 60


def lose_memory_with_workers(*nodes):
    """When the first fault fires, the agents of `nodes` restart, without workers or memory."""
    from everstep.elastic.agent.agent import Agent
    from everstep.elastic.agent.events import Notice
    from everstep.elastic.agent.machine import AgentMachine
    from everstep.elastic.protocol.messages import FaultFiredNotice

    handle = AgentMachine.handle

    def handling(machine, event):
        is_lost = event == FaultFiredNotice(1) and machine.record.node in nodes
        return handle(machine, Notice.RECORD_GONE if is_lost else event)

    snapshots_for = Agent._snapshots_for

    async def forgetting(agent, spec):
        if spec.node in nodes and agent._snapshots is not None:
            agent._snapshots.server.close()
            agent._snapshots = None
        return await snapshots_for(agent, spec)

    AgentMachine.handle, Agent._snapshots_for = handling, forgetting


def complete_each_snapshot():
    """No step begins while a snapshot is on its way, however busy the machine is."""
    from everstep.trainer.rank.steps import StepCoordinator

    def beginning(steps, number, begin=StepCoordinator.step_begins):
        begin(steps, number)
        steps._committer.schedule.snapshots.wait()

    StepCoordinator.step_begins = beginning


def wait_for_growth(step):
    """A job that lacks replicas waits before `step` until it is asked to pause for more."""
    from everstep.trainer.rank.steps import StepCoordinator

    begin, receive, received = (
        StepCoordinator.step_begins,
        StepCoordinator.receive,
        threading.Condition(),
    )

    def notifying(steps, message):
        receive(steps, message)
        with received:
            received.notify_all()

    def beginning(steps, number):
        assignment = steps._assignment
        if number == step and assignment.world_size < assignment.config.parallel.devices:
            with received:
                received.wait_for(lambda: steps._committer.wants_pause, WAIT_SECONDS)
        begin(steps, number)

    StepCoordinator.step_begins, StepCoordinator.receive = beginning, notifying


def signal_the_job(step, number):
    """Before `step`, all processes get a signal, as from Slurm. The ranks wait for its effect."""
    from everstep.trainer.rank.steps import StepCoordinator

    begin, receive, received = (
        StepCoordinator.step_begins,
        StepCoordinator.receive,
        threading.Condition(),
    )

    def notifying(steps, message):
        receive(steps, message)
        with received:
            received.notify_all()

    def beginning(steps, now):
        if now == step and not steps._assignment.megatron.saves_first:
            if steps._assignment.rank == 0:
                # A rank is a child of its worker, whose parent has the agent.
                launcher = psutil.Process().parent().parent()
                for process in (launcher, *launcher.children(recursive=True)):
                    # Through a rank's os.kill, the script would be ending its own data loaders.
                    with suppress(ProcessLookupError):
                        posix.kill(process.pid, number)
            with received:
                received.wait_for(lambda: steps._saves.request, WAIT_SECONDS)
        begin(steps, now)

    StepCoordinator.step_begins, StepCoordinator.receive = beginning, notifying


def corrupt_shards(node, rank):
    """A bit flips in each shard of `rank` on `node`, when the node reports them after a failure."""
    from everstep.elastic.snapshots.server import SnapshotServer

    fence = SnapshotServer.fence

    def fencing(server, generation):
        held = fence(server, generation)
        for each in held if server._node == node else ():
            if shard := server._shards.find(each.snapshot, rank):
                shard.memory.view[2] ^= 64
        return held

    SnapshotServer.fence = fencing


def spoil_while_training(*files):
    """The files hold no Python any more, once the job has begun to train."""
    from everstep.trainer.rank.steps import StepCoordinator

    begin = StepCoordinator.training_begins

    def beginning(steps):
        for file in files:
            file.write_text("half an edit (")
        begin(steps)

    StepCoordinator.training_begins = beginning


def cut_checkpoint(iteration):
    """A file of this checkpoint in the folder `saved` loses its end before Megatron loads it."""
    from everstep.trainer.features.checkpoints.checkpointing.loads import MegatronLoads

    load = MegatronLoads.load_checkpoint

    def loading(loop, wanted):
        os.truncate(min(Path(f"saved/iter_{iteration:07}").glob("*.distcp")), 100)
        load(loop, wanted)

    MegatronLoads.load_checkpoint = loading


def wait_for_updates(step):
    """From `step` on the ranks take a step only to pause for an update, or to try it, until a file
    `go` exists. A job that has had an update does not wait."""
    from everstep.trainer.rank.steps import StepCoordinator
    from tests.e2e.torchrun.jobs import until

    begin = StepCoordinator.step_begins

    def beginning(steps, number):
        plan = steps._assignment.megatron
        if number >= step and plan.command is None:
            until(lambda: steps._committer.wants_pause or Path("go").exists())
        begin(steps, number)

    StepCoordinator.step_begins = beginning
