"""Patches for `jobs.run_job` that do what no faults file can."""

import threading

WAIT_SECONDS = 60


def lose_memory_with_workers(*nodes):
    """When a fault strikes a worker, the agents of `nodes` begin anew: without workers or memory."""
    from everstep.elastic.agent.events import Notice
    from everstep.elastic.agent.machine import AgentMachine
    from everstep.elastic.protocol.messages import Struck

    handle = AgentMachine.handle

    def handling(machine, event):
        is_lost = isinstance(event, Struck) and machine.record.node in nodes
        return handle(machine, Notice.RECORD_GONE if is_lost else event)

    AgentMachine.handle = handling


def wait_for_growth(step):
    """A job that lacks replicas waits before `step` until it is asked to pause for more."""
    from everstep.trainer.megatron_loop.steps import Steps

    begin, receive, received = Steps.step_begins, Steps.receive, threading.Condition()

    def notifying(steps, message):
        receive(steps, message)
        with received:
            received.notify_all()

    def beginning(steps, number):
        seat = steps._seat
        if number == step and seat.world_size < seat.config.parallel.devices:
            with received:
                received.wait_for(lambda: steps._wants_pause, WAIT_SECONDS)
        begin(steps, number)

    Steps.step_begins, Steps.receive = beginning, notifying


def signal_launcher(step, number):
    """Rank 0 sends the launcher a signal before `step`, and all ranks wait until they hear of it."""
    import os

    import psutil

    from everstep.trainer.megatron_loop.steps import Steps

    begin, receive, received = Steps.step_begins, Steps.receive, threading.Condition()

    def notifying(steps, message):
        receive(steps, message)
        with received:
            received.notify_all()

    def beginning(steps, now):
        if now == step:
            if steps._seat.rank == 0:
                # A rank is a child of its worker, whose parent has the agent.
                os.kill(psutil.Process(os.getppid()).ppid(), number)
            with received:
                received.wait_for(lambda: steps._save_request, WAIT_SECONDS)
        begin(steps, now)

    Steps.step_begins, Steps.receive = beginning, notifying
