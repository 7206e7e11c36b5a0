"""A recovery reads its snapshot once, and trains on while the agents still keep that snapshot."""

import os
from collections import Counter
from functools import partial
from pathlib import Path
from unittest.mock import patch

import pytest

from tests.e2e.torchrun.jobs import until
from tests.gpu.stock_megatron.jobs import LOCAL_LAYERS, SMALL
from tests.megatron.support.disturbances import lose_memory_with_workers
from tests.megatron.support.jobs import TINY, check_same_bits, kill, run_job


def note_bytes_read():
    """A patch: the file `reads` gets a line with the reader, the shard and the size of a read."""
    from everstep.elastic.snapshots.client import SnapshotReader

    def reading(reader, rank, ranges, plain=SnapshotReader.read):
        plain(reader, rank, ranges)
        with Path("reads").open("a") as file:
            print(os.getpid(), rank, sum(view.nbytes for _, view in ranges), file=file)

    SnapshotReader.read = reading


def bytes_read(job):
    """Return the bytes that were read, by reader and shard."""
    found = Counter()
    for line in (job.folder / "reads").read_text().splitlines():
        pid, rank, size = map(int, line.split())
        found[pid, rank] += size
    return found


def allocate_only_after_an_update():
    """A patch: a rank gets no buffer until it has finished a step, or has left its plan."""
    from everstep.elastic.snapshots.client import SnapshotWriter
    from everstep.trainer.rank.steps import StepCoordinator

    trained = set()

    def ending(steps, *args, plain=StepCoordinator.step_ends, **kwargs):
        trained.add(steps._assignment.plan.generation)
        return plain(steps, *args, **kwargs)

    def opening(writer, slot, size, plain=SnapshotWriter.memory):
        until(lambda: writer._generation in trained or writer._opening._is_aborted, str)
        return plain(writer, slot, size)

    StepCoordinator.step_ends, SnapshotWriter.memory = ending, opening


def begin_steps_after_copies():
    """A patch for steps that are much shorter than the transfer of their snapshot."""
    from everstep.trainer.rank.steps import StepCoordinator

    def beginning(steps, step, plain=StepCoordinator.step_begins):
        steps._committer.commit_pending()
        plain(steps, step)

    StepCoordinator.step_begins = beginning


def kill_in_the_first_recovered_step():
    from everstep.trainer.rank.steps import StepCoordinator

    def updating(steps, plain=StepCoordinator.update_begins):
        if (steps._assignment.plan.generation, steps._assignment.rank) == (2, 1):
            os.kill(os.getpid(), 9)
        plain(steps)

    StepCoordinator.update_begins = updating


def test_recovery_reads_each_shard_once_and_updates_before_it_has_buffers(stock, tmp_path):
    flags, faults = (SMALL, LOCAL_LAYERS), [kill(4, "backward", 1, heal_at_step=0)]
    patches = [note_bytes_read, allocate_only_after_an_update]
    job = run_job(tmp_path, *flags, faults=faults, patches=patches)
    check_same_bits(job, stock(*flags, ranks=2))
    _, recovered = job.processes
    assert bytes_read(job).keys() == {(pid, rank) for rank, pid in recovered.items()}


def load_into_copies():
    """A patch: rank 1 loads its weights into copies, which is what `view` makes of MXFP8."""
    from everstep.trainer.features.snapshots.training_state.optimizer_state import (
        OptimizerState,
        _Shard,
    )

    def regions(shard, elements, plain=_Shard.regions):
        for region in plain(shard, elements):
            is_hit = os.environ["RANK"] == "1" and region.kind == "weight"
            yield region._replace(values=region.values.clone()) if is_hit else region

    def reading(state, *args, plain=OptimizerState._read):
        with patch.object(_Shard, "regions", regions):
            plain(state, *args)

    OptimizerState._read = reading


def test_a_wrong_restore_is_caught_before_any_step_runs(stock, tmp_path):
    flags = *TINY, "--save saved --save-interval 4 --train-iters 8"
    faults = [kill(7, "backward", 1, heal_at_step=0)]
    job = run_job(tmp_path, *flags, faults=faults, patches=[load_into_copies])
    check_same_bits(job, stock(*flags, ranks=2))
    assert "differs from what was saved" in str(job.entries("recovery_checked")[0])
    assert job.entries("plan")[-1]["state_source"] == "checkpoint"


@pytest.mark.chaos
def test_loaded_snapshot_survives_a_change_of_layout_and_a_second_failure(stock, tmp_path):
    flags = SMALL, LOCAL_LAYERS, "--global-batch-size 12 --hidden-dropout 0 --attention-dropout 0"
    faults, patches = [kill(4, "backward", 2)], [kill_in_the_first_recovered_step]
    job = run_job(tmp_path, *flags, gpus=3, faults=faults, patches=patches)
    assert job.run.summary["outcome"] == "completed", job.run.output
    _, shrunken, again, *_ = job.entries("plan")
    assert len(job.processes[1]) == 2
    assert again["snapshot"] == shrunken["snapshot"] >= 1 and not again["lost_steps"]
    expected = stock(*flags, ranks=3).losses
    assert [line["loss"] for line in job.run.steps] == pytest.approx(expected, rel=1e-4)


@pytest.mark.chaos
def test_job_with_a_gigabyte_of_state_on_each_of_two_nodes_survives_losing_one(stock, tmp_path):
    # Each stage has 84 million parameters, each with two moments, in float32.
    large = """--hidden-size 1024 --ffn-hidden-size 39000 --pipeline-model-parallel-size 2
    --micro-batch-size 1 --global-batch-size 2 --train-iters 3 --eval-iters 0
    --lr 0.0001"""
    flags = SMALL, LOCAL_LAYERS, large
    job = run_job(
        tmp_path,
        *flags,
        gpus=1,
        nodes=2,
        faults=[kill(1, "backward", stage=1, heal_at_step=0)],
        settings=["health.progress_floor_seconds=120"],
        patches=[partial(lose_memory_with_workers, 1), note_bytes_read, begin_steps_after_copies],
    )
    check_same_bits(job, stock(*flags, ranks=2))
    assert not any(plan["lost_steps"] for plan in job.entries("plan"))
    read = bytes_read(job)
    assert all(read[pid, rank] > 1e9 for rank, pid in job.processes[-1].items()), read
