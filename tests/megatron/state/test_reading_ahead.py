"""While its ranks start, a node reads what they will load, and nothing else."""

import json
import os
import threading
from collections import defaultdict
from functools import partial
from pathlib import Path

import pytest

from everstep.elastic.linux.storage_waits import READ_AHEAD
from tests.e2e.torchrun.jobs import until
from tests.gpu.stock_megatron.jobs import LOCAL_LAYERS, SMALL, TUNED
from tests.megatron.support.jobs import kill, run_job
from tests.megatron.support.layouts import EXPERTS
from tests.megatron.support.spares import chaos

SAVES = "--save saved --load saved --save-interval 2 --exit-interval 2 --hidden-size 64"
FLAGS = SMALL, LOCAL_LAYERS, SAVES, "--num-layers 1 --eval-iters 0"


def note(kind, node, path, ranges):
    line = [kind, node, Path(path).name, [(it.start, it.stop) for it in ranges]]
    with Path("reads.jsonl").open("a") as file:
        file.write(json.dumps(line) + "\n")


def record_reads():
    """A patch: notes what the readers and the loads read, and has each load wait for its reader."""
    from torch.distributed.checkpoint import FileSystemReader

    from everstep.elastic.snapshots.client import SnapshotReader
    from everstep.trainer.features.checkpoints import read_ahead
    from everstep.trainer.worker import plan_helpers

    def reading(assignment, plain=read_ahead.read_ahead, read_part=read_ahead._read_part):
        def noting(part):
            note("ahead", assignment.node, *part)
            read_part(part)

        read_ahead._read_part = noting
        plain(assignment)
        Path(f"done{assignment.node}").touch()

    def loading(reader, plan, planner, plain=FileSystemReader.read_data):
        if node := os.environ.get("GROUP_RANK"):
            until(Path(f"done{node}").exists)
            for item in plan.items:
                it = reader.storage_data[item.storage_index]
                note("load", int(node), it.relative_path, [range(it.offset, it.offset + it.length)])
        return plain(reader, plan, planner)

    def restoring(reader, rank, ranges, plain=SnapshotReader.read):
        until(Path(f"done{reader._node}").exists)
        found = [range(offset, offset + len(view)) for offset, view in ranges]
        note("load", reader._node, reader._files[rank], found)
        plain(reader, rank, ranges)

    SnapshotReader.read = restoring
    plan_helpers.read_ahead = reading
    FileSystemReader.read_data = loading


def bytes_read(folder):
    """Return each byte that was read, by the kind of read and the node."""
    found = defaultdict(set)
    for line in (folder / "reads.jsonl").read_text().splitlines():
        kind, node, name, ranges = json.loads(line)
        found[kind, node].update((name, at) for each in ranges for at in range(*each))
    return found


@pytest.mark.parametrize(
    ("flags", "gpus", "nodes"),
    [
        pytest.param(TUNED, 1, 2, id="distributed optimizer"),
        chaos("plain optimizer", "--bf16", 1, 2),
        chaos("stages", f"{TUNED} --pipeline-model-parallel-size 2 --num-layers 2", 1, 4),
        chaos("TP", f"{TUNED} --tensor-model-parallel-size 2", 2, 2),
        chaos("experts", f"{TUNED} {EXPERTS} --expert-model-parallel-size 2", 1, 4),
        chaos("parallel load", f"{TUNED} --ckpt-fully-parallel-load", 1, 2),
    ],
)
def test_node_reads_ahead_what_its_ranks_load_from_a_checkpoint(tmp_path, flags, gpus, nodes):
    start = partial(run_job, tmp_path, *FLAGS, flags, gpus=gpus, nodes=nodes)
    start()
    job = start(patches=[record_reads])
    assert len(job.run.steps) == 4, job.run.output
    found = bytes_read(tmp_path)
    for node in range(nodes):
        ahead, loaded = found["ahead", node], found["load", node]
        assert len(ahead - loaded) == 0
        # What remains are the flags and other small objects in rank 0's file.
        assert len(loaded - ahead) < 0.1 * len(loaded)


@pytest.mark.chaos
def test_node_reads_ahead_its_own_files_of_a_snapshot(tmp_path):
    settings = "parallel.min_replicas=2", "cluster.return_timeout_seconds=0.1"
    flags = *FLAGS, TUNED, "--save-interval 100 --exit-interval 100"
    start = partial(run_job, tmp_path, *flags, gpus=1, nodes=2, settings=settings)
    start(faults=[kill(3, "backward", replica=1)])
    job = start(patches=[record_reads])
    assert job.run.summary["outcome"] == "completed", job.run.output
    found = bytes_read(tmp_path)
    for node in range(2):
        (name,) = {name for name, _ in found["ahead", node]}
        assert {name for name, _ in found["load", node]} == {name}


def stall_reader():
    from everstep.trainer.features.checkpoints import read_ahead
    from everstep.trainer.rank.steps import StepCoordinator

    def stall(_):
        assert Path("/proc/thread-self/comm").read_text().strip() == READ_AHEAD
        Path("reader.partial").write_text(str(os.getpid()))
        Path("reader.partial").rename("reader")
        threading.Event().wait()

    def loading(steps, state, plain=StepCoordinator.model_built):
        until(Path("reader").exists)
        plain(steps, state)

    def stepping(steps, number, plain=StepCoordinator.step_begins):
        until(lambda: not Path("/proc", Path("reader").read_text()).exists())
        plain(steps, number)

    read_ahead._read_part = stall
    StepCoordinator.model_built = loading
    StepCoordinator.step_begins = stepping


@pytest.mark.chaos
def test_stalled_reader_ends_with_the_load_and_holds_up_nothing(tmp_path):
    run_job(tmp_path, *FLAGS)
    job = run_job(tmp_path, *FLAGS, patches=[stall_reader])
    assert len(job.run.steps) == 4, job.run.output
    assert len(job.entries("plan")) == 2 and not job.run.left_over
