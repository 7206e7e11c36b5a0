"""Counts the bytes that a full replica's rank exchanges with others, with and without a guest."""

import json
from collections import Counter
from functools import partial

import pytest

from tests.gpu.stock_megatron.jobs import LOCAL_LAYERS
from tests.megatron.support.flags import SHARDED
from tests.megatron.support.guests import FLAGS, SETTINGS, degrees
from tests.megatron.support.jobs import kill, run_job
from tests.megatron.support.numbered import SCRIPT

REPLICAS = 16
JOB = f"""{FLAGS} {SHARDED} {LOCAL_LAYERS} --bf16 --tensor-model-parallel-size 2 --hidden-size 128
--global-batch-size 32 --train-iters 6 --eval-iters 0"""


def count_bytes(folder):
    """A patch: each whole rank writes down what it sends and receives in each step.

    It counts at the emulator's NCCL, as a ring would send. Tensor-parallel groups are left out, as
    their traffic would only hide the difference.
    """
    from everstep.trainer.rank.steps import StepCoordinator
    from everstep.trainer.tools.emulator.nccl.communicator import Communicator

    launch, end, counted = Communicator.launch, StepCoordinator.step_ends, Counter()

    def launching(communicator, operations, **kwargs):
        own, ranks = communicator._links._rank, communicator._links._size
        for each in operations if ranks > 2 else ():
            others = (it for it in (*each.sends, *each.receives) if it.peer != own)
            # The emulator's all-reduce sends everything to everybody.
            share = 2 / ranks if each.name == "all_reduce" else 1
            counted["bytes"] += share * sum(len(it.data) for it in others)
        return launch(communicator, operations, **kwargs)

    def ending(steps, step, is_last):
        with (folder / f"bytes-{steps._assignment.rank}.jsonl").open("a") as file:
            print(json.dumps([step, counted.pop("bytes")]), file=file)
        return end(steps, step, is_last)

    Communicator.launch, StepCoordinator.step_ends = launching, ending


def as_if_on_several_hosts():
    """A patch: the emulator has 16 GPUs, but each node's ranks can have them for themselves."""
    from everstep.trainer.launch import preflight

    preflight.CHECKS = tuple(it for it in preflight.CHECKS if it is not preflight._accelerators)


@pytest.mark.chaos
def test_one_guest_among_sixteen_replicas_adds_less_than_a_tenth(tmp_path):
    job = run_job(
        tmp_path,
        JOB,
        nodes=4,
        gpus=8,
        script=SCRIPT,
        faults=[kill(3, "forward", 5)],
        settings=[*SETTINGS, "health.heartbeat_timeout_seconds=120"],
        patches=[as_if_on_several_hosts, partial(count_bytes, tmp_path)],
    )
    assert job.run.summary["outcome"] == "completed", job.run.output
    assert [sorted(each) for each in degrees(job)] == [[2] * REPLICAS, [1] + [2] * (REPLICAS - 1)]
    ranks = [[*map(json.loads, it.read_text().splitlines())] for it in tmp_path.glob("bytes-*")]
    # The job's first step gathers no parameters, and its second may run again after the recovery.
    calm = max(size for counts in ranks for _, size in counts[1:2])
    beside_guest = max(size for counts in ranks for step, size in counts if step == 5)
    print(f"the busiest whole rank: {calm:,.0f} bytes, and {beside_guest:,.0f} beside a guest")
    assert calm < beside_guest <= 1.1 * calm
