"""Counts the FLOPs and bytes of a job's ranks for `benchmarks.guest_cost`, which has the method."""

import json
from contextlib import ExitStack
from functools import partial
from unittest.mock import patch

from torch.utils._python_dispatch import TorchDispatchMode

from everstep.trainer.tools.selftest.commands import RunError
from tests.megatron.support.jobs import kill, run_job
from tests.megatron.support.numbered import SCRIPT

SETTINGS = "megatron.damaged_replicas=guest", "health.heartbeat_timeout_seconds=120"


def count(folder, flags, gpus):
    """Run a job that loses a GPU in its second step, and return what its ranks have written."""
    job = run_job(
        folder,
        flags,
        gpus=gpus,
        script=SCRIPT,
        faults=[kill(1, "forward")],
        settings=SETTINGS,
        transformer_engine=True,
        patches=[partial(_count_in_ranks, folder / "counts.jsonl")],
    )
    if job.run.exit_code:
        raise RunError(f"The job exited with code {job.run.exit_code}:\n{job.run.output[-3000:]}")
    lines = [json.loads(line) for line in (folder / "counts.jsonl").read_text().splitlines()]
    if not any("guest" in line for line in lines):
        raise RunError(f"No guest has trained: {job.entries('plan')[-1]['reason']}")
    return lines


class _Flops(TorchDispatchMode):
    """Unlike torch's FlopCounterMode, it adds no hooks to the model or to autograd's graph."""

    total = 0

    def __torch_dispatch__(self, function, types, given=(), named=None):
        from torch.utils.flop_counter import flop_registry

        result = function(*given, **(named or {}))
        if formula := flop_registry.get(function.overloadpacket):
            self.total += formula(*given, **(named or {}), out_val=result)
        return result


class _Bytes:
    """Counts the busier direction of each operation of the emulator's NCCL."""

    total = 0

    def within(self, owner, method):
        """Return a context in which the traffic of this method counts."""
        from everstep.trainer.tools.emulator.nccl.communicator import Communicator

        plain, launch = getattr(owner, method), Communicator.launch

        def launching(communicator, operations, **kwargs):
            own, ranks = communicator._links._rank, communicator._links._size
            for each in operations:
                # The emulator's all-reduce sends everything to everybody, unlike a ring.
                share = 2 / ranks if each.name == "all_reduce" else 1
                self.total += share * max(
                    sum(len(it.data) for it in direction if it.peer != own)
                    for direction in (each.sends, each.receives)
                )
            return launch(communicator, operations, **kwargs)

        def counted(*args, **kwargs):
            with patch.object(Communicator, "launch", launching):
                return plain(*args, **kwargs)

        return patch.object(owner, method, counted)


def _count_in_ranks(path):
    """A patch: ranks write down the healthy job's first step, and each step of the guest."""
    from everstep.trainer.features.reduced_tp.guest import GuestRank
    from everstep.trainer.rank.steps import StepCoordinator

    begin, end, compute = (
        StepCoordinator.training_begins,
        StepCoordinator.step_ends,
        GuestRank._compute,
    )
    first_step = ExitStack()

    def write(**line):
        with path.open("a") as file:
            print(json.dumps(line), file=file)

    def beginning(steps):
        from megatron.core.num_microbatches_calculator import get_num_microbatches

        begin(steps)
        if not steps._assignment.plan.guests:
            flops = first_step.enter_context(_Flops())
            first_step.callback(lambda: write(flops=flops.total / get_num_microbatches()))

    def ending(steps, step, is_last):
        first_step.close()
        return end(steps, step, is_last)

    def computing(rank, progress):
        moved = _Bytes()
        with _Flops() as flops, ExitStack() as stack:
            stack.enter_context(moved.within(rank._weights, "receive"))
            stack.enter_context(moved.within(rank._gradients, "send"))
            for chunk in rank._model:
                stack.enter_context(moved.within(chunk, "start_param_sync"))
                stack.enter_context(moved.within(chunk, "finish_grad_sync"))
            compute(rank, progress)
        assignment = rank._assignment
        guest = assignment.guest
        stages = guest.stages or assignment.plan.stages
        size = len(guest.replicas), assignment.degree, stages, len(rank._model)
        write(flops=flops.total / guest.microbatches, bytes=moved.total, guest=size)

    StepCoordinator.training_begins, StepCoordinator.step_ends, GuestRank._compute = (
        beginning,
        ending,
        computing,
    )
