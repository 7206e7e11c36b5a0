"""Makes a short job wait for a lost worker, which would otherwise return after the job is over."""

import threading

from everstep.trainer.own_loop.step.loop import StepLoop
from everstep.trainer.own_loop.worker.machine import WorkerMachine

WAIT_SECONDS = 60


def wait_for_replacements(is_due=lambda _loop: True):
    """A patch: before each step that `is_due`, a job that lacks a worker waits for one."""
    take_step, receive = StepLoop._step, WorkerMachine.receive
    received = threading.Condition()

    def notifying(machine, message):
        effects = receive(machine, message)
        with received:
            received.notify_all()
        return effects

    def step(loop):
        machine, training = loop._worker.machine, loop.training
        is_short = len(training.current.plan.placement) < training._config.parallel.devices
        if is_due(loop) and is_short:
            with received:
                received.wait_for(lambda: machine.wants_pause, WAIT_SECONDS)
        take_step(loop)

    StepLoop._step, WorkerMachine.receive = step, notifying
