"""Jobs that take fewer snapshots, because host memory is short or their cost is bounded."""

import json
import os
from functools import partial
from pathlib import Path

import pytest

from tests.gpu.stock_megatron.jobs import SMALL, TUNED
from tests.megatron.support import bad_data
from tests.megatron.support.commands import everstep
from tests.megatron.support.disturbances import wait_for_growth
from tests.megatron.support.flags import SHARDED
from tests.megatron.support.jobs import TINY, check_same_bits, kill, run_job
from tests.megatron.support.numbered import SCRIPT
from tests.megatron.support.without_a_spare import FLAGS


def limit_host_memory(snapshots, when_shrunk=0):
    """A patch: node 0 finds memory for this many snapshots, including those that exist."""
    from everstep.elastic.snapshots import host_memory
    from everstep.elastic.snapshots.allocated import allocated
    from everstep.trainer.features.snapshots.snapshot_memory import SnapshotMemory

    def exchange(memory, size, plain=SnapshotMemory._exchange_sizes):
        plain(memory, size)
        if memory._node or not memory._checks:
            return
        count = snapshots if memory._assignment.has_all_replicas else when_shrunk
        total = int(count * memory._slot_bytes) + host_memory.RESERVE_BYTES
        server = memory._assignment.megatron.servers[0]
        host_memory._limits = lambda _: [
            host_memory.Available(total - sum(allocated(server)), "a test", "Free some")
        ]

    SnapshotMemory._exchange_sizes = exchange


def slow_down_copies():
    """A patch: the GPU of rank 1 waits long for the copy of each snapshot."""
    import torch

    from everstep.trainer.features.snapshots.snapshots import Snapshots

    def wait(snapshots, plain=Snapshots.before_update):
        if snapshots._launched is not None and os.environ["RANK"] == "1":
            torch.cuda._sleep(200_000_000)
        plain(snapshots)

    Snapshots.before_update = wait


def buffers_by_plan(job):
    return {entry["generation"]: entry["buffers"] for entry in job.entries("snapshot_cost")}


def test_a_job_with_memory_for_four_copies_recovers_from_a_snapshot(stock, tmp_path):
    flags = SMALL, TUNED, "--train-iters 12"
    job = run_job(
        tmp_path,
        *flags,
        gpus=1,
        nodes=2,
        faults=[kill(6, "backward", 1, heal_at_step=0)],
        settings=["parallel.min_replicas=2"],
        patches=[partial(limit_host_memory, 2.4)],
        transformer_engine=True,
    )
    check_same_bits(job, stock(*flags, ranks=2, transformer_engine=True))
    assert job.entries("plan")[-1]["state_source"] == "peers"
    assert [*buffers_by_plan(job).values()] == [2, 2] and not job.entries("no_snapshots")
    assert "4 copies of the state" in everstep("status", "-v", job.run.directory).output


@pytest.mark.chaos
def test_a_job_does_without_snapshots_only_while_it_is_too_small_for_them(tmp_path):
    flags = FLAGS, SHARDED, "--global-batch-size 8 --train-iters 20 --save saved --save-interval 99"
    job = run_job(
        tmp_path,
        *flags,
        script=SCRIPT,
        faults=[kill(6, "backward", 1, heal_at_step=8)],
        patches=[partial(limit_host_memory, 3.4, 2.6), partial(wait_for_growth, 12)],
        transformer_engine=True,
    )
    assert job.run.summary["outcome"] == "completed", job.run.output
    first, *_, shrunk, grown = job.entries("plan")
    assert (shrunk["state_source"], grown["state_source"]) == ("peers", "checkpoint")
    assert shrunk["lost_steps"] == grown["lost_steps"] == 0
    assert job.entries("checkpoint")[0]["step"] == shrunk["resume_step"] + 1
    assert "No snapshots are taken, because node 0 needs" in job.run.output
    assert buffers_by_plan(job) == {first["generation"]: 2, grown["generation"]: 2}
    assert "2 copies of the state" in everstep("status", "-v", job.run.directory).output


def offload_in_the_first_step(snapshots):
    """A patch: the first step of each plan leaves memory for this many copies of the state."""
    from everstep.elastic.snapshots import host_memory
    from everstep.elastic.snapshots.allocated import allocated
    from everstep.trainer.features.snapshots import snapshot_schedule
    from everstep.trainer.rank.steps import StepCoordinator

    def updating(steps, plain=StepCoordinator.update_begins):
        total = int(snapshots * steps._committer.schedule._memory._slot_bytes)
        server = steps._assignment.megatron.servers[0]
        host_memory.room = lambda: total - sum(allocated(server))
        plain(steps)

    StepCoordinator.update_begins, snapshot_schedule.offloads = updating, lambda _: True


@pytest.mark.parametrize(
    ("snapshots", "buffers", "source"),
    # One copy is left for Megatron's saves.
    [(3.4, [2, 2], "peers"), pytest.param(2.4, [], "checkpoint", marks=pytest.mark.chaos)],
)
def test_offloading_leaves_fewer_snapshots_or_none(stock, tmp_path, snapshots, buffers, source):
    flags = *TINY, "--train-iters 14 --save saved --save-interval 8"
    faults = [kill(5 if buffers else 10, "backward", heal_at_step=0)]
    patches = [partial(offload_in_the_first_step, snapshots)]
    job = run_job(tmp_path, *flags, gpus=1, faults=faults, patches=patches)
    check_same_bits(job, stock(*flags))
    assert job.entries("plan")[-1]["state_source"] == source
    assert [*buffers_by_plan(job).values()] == buffers


def grow_a_loader():
    """A patch: in the first plan, node 0 has used up its reserve from iteration 5 on."""
    from everstep.elastic.snapshots import host_memory
    from everstep.elastic.snapshots.allocated import allocated
    from everstep.trainer.features.snapshots import snapshot_memory
    from everstep.trainer.rank.steps import StepCoordinator

    def updating(steps, plain=StepCoordinator.update_begins, room=host_memory.room):
        job = steps._assignment
        is_first = job.plan.generation == 1
        host_memory.room = (
            (lambda: -1) if is_first and steps._committer.done >= 3 and not job.node else room
        )
        if is_first and steps._committer.done in (3, 8):
            held = sum(allocated(job.megatron.servers[job.node]))
            Path(f"held-{steps._committer.done}-{job.node}").write_text(str(held))
        plain(steps)

    StepCoordinator.update_begins, snapshot_memory.LOOK_SECONDS = updating, 0


@pytest.mark.parametrize("nodes", [1, pytest.param(2, marks=pytest.mark.chaos)])
def test_snapshots_give_their_memory_to_a_growing_loader_and_the_job_saves(stock, tmp_path, nodes):
    flags = *TINY, "--train-iters 12 --save saved --save-interval 99"
    job = run_job(
        tmp_path,
        *flags,
        gpus=1,
        nodes=nodes,
        faults=[kill(10, "backward", nodes - 1, heal_at_step=0)],
        settings=[f"parallel.min_replicas={nodes}"],
        patches=[grow_a_loader],
    )
    check_same_bits(job, stock(*flags, ranks=nodes))
    for node in range(nodes):
        before, after = (int((job.folder / f"held-{it}-{node}").read_text()) for it in (3, 8))
        assert before > after == 0
    assert "because node 0 has under 512 MiB of host memory left" in job.run.output
    plan = job.entries("plan")[-1]
    assert plan["state_source"] == "checkpoint" and plan["resume_step"] > 4


def refuse_buffer(on_node, number):
    """A patch: a node's memory is gone just when it allocates that buffer for rank 0."""
    from everstep.elastic.snapshots import server

    def allocate(slot, size, node, plain=server.allocate):
        is_refused = (node, slot.rank) == (on_node, 0) and slot.number >= number
        return plain(slot, 1 << 60 if is_refused else size, node)

    server.allocate = allocate


@pytest.mark.parametrize(
    "node", [pytest.param(0, marks=pytest.mark.chaos), 1], ids=["own", "buddy"]
)
def test_a_refused_buffer_ends_the_snapshots_but_not_the_job(stock, tmp_path, node):
    # The first refusal costs only the third buffer, so the job must last until the next.
    flags = *TINY, "--train-iters 18"
    job = run_job(tmp_path, *flags, gpus=1, nodes=2, patches=[partial(refuse_buffer, node, 1)])
    check_same_bits(job, stock(*flags, ranks=2))
    assert len(job.entries("plan")) == 1
    assert f"because host memory has run out (Node {node} " in job.run.output


@pytest.mark.chaos
@pytest.mark.parametrize("node", [0, 1], ids=["own", "buddy"])
def test_a_job_whose_third_buffer_is_refused_recovers_with_two(stock, tmp_path, node):
    flags = *TINY, "--train-iters 18"
    job = run_job(
        tmp_path,
        *flags,
        gpus=1,
        nodes=2,
        faults=[kill(9, "backward", 1, heal_at_step=0)],
        settings=["parallel.min_replicas=2"],
        patches=[partial(refuse_buffer, node, 2)],
    )
    check_same_bits(job, stock(*flags, ranks=2))
    plan = job.entries("plan")[-1]
    assert plan["state_source"] == "peers" and plan["resume_step"] > 4
    assert buffers_by_plan(job)[1] == 2 and not job.entries("no_snapshots")


def leave_half_a_snapshot_free():
    """A patch: after a failure, that is all the memory beside a save and the snapshots."""
    from everstep.elastic.snapshots import host_memory
    from everstep.elastic.snapshots.allocated import allocated
    from everstep.trainer.features.snapshots.snapshot_memory import SnapshotMemory

    def exchange(memory, size, plain=SnapshotMemory._exchange_sizes):
        plain(memory, size)
        if memory._assignment.megatron.restore:
            server = memory._assignment.megatron.servers[0]
            total = sum(allocated(server)) + memory._save_bytes + size // 2
            host_memory.room = lambda: total - sum(allocated(server))

    SnapshotMemory._exchange_sizes = exchange


@pytest.mark.chaos
def test_a_job_frees_its_rollback_copies_before_it_gives_up_snapshots(tmp_path):
    job = run_job(
        tmp_path,
        SMALL,
        "--train-iters 24 --save saved --save-interval 99",
        gpus=1,
        faults=[kill(20, "backward", heal_at_step=0)],
        settings=[*bad_data.ROLLBACK, "rerun.rollback_steps=1"],
        patches=[leave_half_a_snapshot_free],
        transformer_engine=True,
    )
    assert job.run.summary["outcome"] == "completed", job.run.output
    assert len(buffers_by_plan(job)) == 2 and not job.entries("no_snapshots")


def run_out_of_memory_at_pause():
    """A patch: the check that adds buffers finds no memory, just as the ranks agree to pause."""
    from everstep.trainer.rank.committer import Committer
    from everstep.trainer.votes.step_end import PAUSE

    def count(committer, plain=Committer.count_vote):
        if PAUSE in (agreed := plain(committer)):
            committer.schedule.use_freed_memory = partial(committer.schedule._use_slots, 0)
        return agreed

    Committer.count_vote = count


@pytest.mark.chaos
def test_a_pause_that_turns_snapshots_off_saves_a_checkpoint(tmp_path):
    flags = FLAGS, SHARDED, "--global-batch-size 8 --train-iters 14 --save saved --save-interval 99"
    job = run_job(
        tmp_path,
        *flags,
        script=SCRIPT,
        faults=[kill(3, "backward", 1, heal_at_step=5)],
        patches=[run_out_of_memory_at_pause, partial(wait_for_growth, 9)],
        transformer_engine=True,
    )
    assert job.run.summary["outcome"] == "completed", job.run.output
    grown = job.entries("plan")[-1]
    assert (grown["state_source"], grown["lost_steps"]) == ("checkpoint", 0)


@pytest.mark.chaos
def test_one_slow_rank_spaces_out_all_snapshots_and_a_recovery_is_still_checked(stock, tmp_path):
    flags = SMALL, TUNED, "--train-iters 44"
    job = run_job(
        tmp_path,
        *flags,
        faults=[kill(40, "backward", 1, heal_at_step=0)],
        settings=["parallel.min_replicas=2", "megatron.max_snapshot_overhead=0.01"],
        patches=[slow_down_copies],
        transformer_engine=True,
    )
    check_same_bits(job, stock(*flags, ranks=2, transformer_engine=True))
    spaced = job.entries("snapshot_interval")[0]
    assert spaced["cause"] == "overhead" and spaced["steps"] > 5
    assert job.entries("plan")[-1]["resume_step"] < 36
    assert job.entries("recovery_checked")[0]["outcome"] == "verified"


@pytest.mark.chaos
def test_a_spike_between_rare_snapshots_is_rolled_back_from_host_memory(tmp_path):
    bad_data.write_text(tmp_path, bad_data.GARBAGE)
    settings = *bad_data.ROLLBACK, "megatron.max_snapshot_overhead=0.0001"
    job = bad_data.train(tmp_path, "--save-interval 99", gpus=1, settings=settings)
    check_same_bits(job, bad_data.with_printed_flags(job, ranks=1))
    assert job.entries("snapshot_interval")[0]["cause"] == "overhead"
    assert job.entries("plan")[-1]["state_source"] == "peers"


def record_sizes():
    """A patch: the rank writes down the expected and the real size of its snapshots."""
    from everstep.trainer.features.snapshots.training_state.optimizer_state import OptimizerState

    sizes = {}

    def expected(state, plain=OptimizerState.expected_bytes):
        return sizes.setdefault("expected", plain(state))

    def regions(state, plain=OptimizerState.regions):
        sizes["real"] = sum(region.values.nbytes for region in plain(state))
        Path("sizes.json").write_text(json.dumps(sizes))
        return plain(state)

    OptimizerState.expected_bytes, OptimizerState.regions = expected, regions


@pytest.mark.chaos
@pytest.mark.parametrize(
    "flags",
    [
        f"{TUNED} --use-precision-aware-optimizer --exp-avg-dtype bf16 --exp-avg-sq-dtype bf16",
        "--optimizer sgd",
    ],
    ids=["bfloat16 moments", "SGD"],
)
def test_the_size_of_a_snapshot_is_known_before_the_first_update(tmp_path, flags):
    job = run_job(tmp_path, SMALL, flags, gpus=1, patches=[record_sizes], transformer_engine=True)
    assert job.run.summary["outcome"] == "completed", job.run.output
    sizes = json.loads((tmp_path / "sizes.json").read_text())
    assert sizes["expected"] == pytest.approx(sizes["real"], rel=0.01)


def make_steps_count_as_long():
    """A patch: one step exceeds the usual risk, as those of the largest models almost do."""
    from everstep.elastic.snapshots import pace

    pace.SECONDS_AT_RISK = 0.001


@pytest.mark.chaos
def test_a_job_announces_that_costly_snapshots_of_long_steps_risk_ten_minutes(stock, tmp_path):
    flags = SMALL, TUNED, "--train-iters 44"
    job = run_job(
        tmp_path,
        *flags,
        faults=[kill(40, "backward", 1, heal_at_step=0)],
        settings=["parallel.min_replicas=2"],
        patches=[slow_down_copies, make_steps_count_as_long],
        transformer_engine=True,
    )
    check_same_bits(job, stock(*flags, ranks=2, transformer_engine=True))
    assert "may repeat up to ten minutes" in job.run.output
    assert job.entries("plan")[-1]["resume_step"] < 36
