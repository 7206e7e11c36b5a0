"""Worker machines brought to the state that a test begins in."""

from __future__ import annotations

from everstep.elastic.protocol.messages import Adopt
from everstep.elastic.protocol.plan import Plan
from everstep.trainer.own_loop.worker.events import Progress
from everstep.trainer.own_loop.worker.machine import WorkerMachine


def adopt(machine: WorkerMachine, plan: Plan) -> None:
    """The machine adopts `plan`, undisturbed."""
    machine.handle(Adopt(plan), 0.0)
    for event in (Progress.GROUPS_BUILT, Progress.SHARDS_EXCHANGED, Progress.BARRIER_PASSED):
        machine.handle(event, 0.0)
