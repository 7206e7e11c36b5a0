"""Ranks leave their plan at any moment, keep their processes, and take nothing spoiled along."""

import json
import os
import signal
import sys
from functools import partial
from itertools import cycle, pairwise
from pathlib import Path

import psutil
import pytest

from tests.e2e.torchrun.jobs import until
from tests.gpu.stock_megatron.jobs import LOCAL_LAYERS, SMALL, TUNED
from tests.megatron.support import guests, scaling
from tests.megatron.support.commands import drain
from tests.megatron.support.disturbances import wait_for_growth
from tests.megatron.support.flags import SHARDED
from tests.megatron.support.installation import find_optional_packages
from tests.megatron.support.jobs import check_same_bits, kill, run_job
from tests.megatron.support.kernels import NO_CHECKS
from tests.megatron.support.loggers import LOGGERS, history, incidents
from tests.megatron.support.numbered import SCRIPT
from tests.megatron.support.reruns import drift_apart

NO_FLAPPING = "health.flap_window_seconds=0.001"
PHASES = ("forward", "backward", "grad_sync", "optimizer", "vote")
restart = partial(kill, heal_at_step=0)


def note_processes():
    """A patch: as each step begins, the ranks write down what their processes hold."""
    import torch

    from everstep.trainer.features.hangs.watch import RankMonitor

    profile = RankMonitor.profile

    def noting(watch, step):
        process, plan = psutil.Process(), watch._assignment.plan
        maps = Path("/proc/self/maps").read_text().splitlines()
        note = {
            "pid": process.pid,
            "generation": plan.generation,
            "steps": step - plan.resume_step,
            "gpu": torch.cuda.memory_allocated(),
            "host": process.memory_info().rss,
            "descriptors": process.num_fds(),
            "threads": process.num_threads(),
            "buffers": sorted({line.split()[4] for line in maps if "memfd:snapshot" in line}),
        }
        with Path(f"{watch._assignment.spec.member}.notes".replace("/", "-")).open("a") as file:
            print(json.dumps(note), file=file)
        profile(watch, step)

    RankMonitor.profile = noting


def notes_of(job):
    """The notes of each worker."""
    return [[*map(json.loads, it.read_text().splitlines())] for it in job.folder.glob("*.notes")]


def check_survivors_stayed(job):
    """Assert that only a new worker ever had a new process, and that some ran several plans."""
    workers = notes_of(job)
    assert all(len({note["pid"] for note in notes}) == 1 for notes in workers), job.run.output
    assert any(notes[0]["generation"] < notes[-1]["generation"] for notes in workers)
    assert not job.entries("in_place_failed")


def spoil(step):
    """A patch: rank 0 passes on garbage in `step`, like a rank that has aborted a collective.

    The other rank hears of no failure before it has finished the step. The agent lists its shards.
    """
    from everstep.elastic.snapshots.held_shards import HeldShards
    from everstep.trainer.rank.steps import StepCoordinator
    from everstep.trainer.votes.soundness import Soundness

    begin, confirm, add = StepCoordinator.step_begins, Soundness._confirm, HeldShards.add

    def dying(*_):
        until(Path("unaware").exists)
        os.kill(os.getpid(), signal.SIGKILL)

    def telling(*args):
        confirm(*args)
        Path("unaware").touch()

    def beginning(steps, number):
        begin(steps, number)
        Soundness._confirm = confirm
        if (steps._assignment.plan.generation, number) == (1, step):
            steps._committer.schedule.snapshots.wait()
            Soundness._confirm = telling if steps._assignment.rank else dying
            if steps._assignment.rank == 0:
                next(steps._committer.state.model[0].parameters()).data.mul_(3)

    def adding(shards, slot, number, *more):
        Path(f"{slot.generation}-{number}.shard").touch()
        add(shards, slot, number, *more)

    StepCoordinator.step_begins, HeldShards.add = beginning, adding


@pytest.mark.parametrize("interval", [100, pytest.param(4, marks=pytest.mark.chaos)])
def test_garbage_on_an_unaware_rank_reaches_no_snapshot_checkpoint_or_report(
    stock, tmp_path, interval
):
    saves, patches = f"--save saved --save-interval {interval}", [note_processes, partial(spoil, 3)]
    job = run_job(tmp_path, SMALL, LOCAL_LAYERS, saves, patches=patches)
    check_same_bits(job, stock(SMALL, LOCAL_LAYERS, ranks=2))
    check_survivors_stayed(job)
    assert (tmp_path / "1-2.shard").exists() and not (tmp_path / "1-3.shard").exists()
    assert {entry["generation"] for entry in job.entries("checkpoint")} == {2}


@pytest.mark.chaos
def test_survivors_stay_after_a_kill_in_an_evaluation_a_save_and_a_recovery(stock, tmp_path):
    flags = SMALL, TUNED, "--train-iters 26 --eval-interval 4"
    faults = [
        restart(3, "evaluation", 1),
        restart(7, "checkpoint", 1, args={"during": "writing"}),
        restart(11, "backward", 0),
        restart(9, "reshard", 1),
        restart(15, "checkpoint", 0, args={"during": "staging"}),
        restart(20, "optimizer", 1),
        restart(18, "rebuild", 0),
    ]
    job = run_job(
        tmp_path,
        *flags,
        "--save saved --save-interval 8",
        faults=faults,
        settings=[NO_FLAPPING],
        patches=[note_processes],
        transformer_engine=True,
    )
    check_same_bits(job, stock(*flags, ranks=2, transformer_engine=True))
    assert len(job.entries("failure")) == len(faults)
    assert [entry["step"] + 1 for entry in job.entries("checkpoint")] == [8, 16, 24, 26]
    check_survivors_stayed(job)


@pytest.mark.chaos
def test_survivors_stay_through_reduced_tp_a_failure_beside_a_guest_and_back(stock, tmp_path):
    flags = guests.FLAGS, SHARDED, "--tensor-model-parallel-size 2 --train-iters 16 --eval-iters 0"
    # Learned positions would index with the garbage of an aborted broadcast.
    flags += ("--position-embedding-type rope",)
    job = guests.run_with_guests(
        tmp_path,
        *flags,
        gpus=4,
        settings=[NO_FLAPPING],
        faults=[kill(3, "backward", heal_at_step=9), restart(7, "backward", 1, 1)],
        patches=[note_processes, partial(wait_for_growth, 13)],
    )
    assert guests.degrees(job) == [[2, 2], [1, 2], [1, 2], [2, 2]], job.run.output
    guests.check_like_stock(job, stock(*flags, ranks=4, script=SCRIPT, transformer_engine=True))
    check_survivors_stayed(job)


@pytest.mark.chaos
def test_ranks_stay_in_a_rollback_to_a_checkpoint(stock, tmp_path):
    flags = SMALL, LOCAL_LAYERS, "--train-iters 9 --check-weight-hash-across-dp-replicas-interval 4"
    saves = "--save saved --save-interval 3"
    job = run_job(tmp_path, *flags, saves, patches=[drift_apart, note_processes])
    assert job.entries("plan")[-1]["state_source"] == "checkpoint"
    check_same_bits(job, stock(*flags, ranks=2))
    check_survivors_stayed(job)


def silence_store(step):
    """A patch: at the end of `step`, the first TCPStore stops answering, as on a lost host."""
    from everstep.trainer.rank import worlds
    from everstep.trainer.rank.steps import StepCoordinator

    end, serve = StepCoordinator.step_ends, worlds.serve_store

    def serving(host):
        Path("store").write_text(str(os.getpid()))
        return serve(host)

    def ending(steps, number, is_last):
        if (steps._assignment.plan.generation, steps._assignment.rank, number) == (1, 0, step):
            steps._committer._vote.result()
            until(Path("counted").exists)
            os.kill(int(Path("store").read_text()), signal.SIGSTOP)
        exits = end(steps, number, is_last)
        if number == step:
            Path("counted").touch()
        return exits

    StepCoordinator.step_ends, worlds.serve_store = ending, serving


@pytest.mark.chaos
def test_a_rank_leaves_a_vote_in_a_silent_store(stock, tmp_path):
    patches, faults = [note_processes, partial(silence_store, 3)], [restart(4, "optimizer", 1)]
    job = run_job(tmp_path, SMALL, LOCAL_LAYERS, faults=faults, patches=patches)
    check_same_bits(job, stock(SMALL, LOCAL_LAYERS, ranks=2))
    check_survivors_stayed(job)


@pytest.mark.chaos
def test_a_surviving_last_rank_logs_each_iteration_once(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "path", [*sys.path])
    find_optional_packages()
    from tests.support.curves import curve, texts

    offline = {"MODE": "offline", "ERROR_REPORTING": "false", "CACHE_DIR": tmp_path / "cache"}
    for name, value in offline.items():
        monkeypatch.setenv(f"WANDB_{name}", str(value))
    patches, faults = [note_processes, find_optional_packages], [restart(3, "evaluation")]
    job = run_job(tmp_path, SMALL, LOCAL_LAYERS, LOGGERS, faults=faults, patches=patches)
    check_survivors_stayed(job)
    expected = [(line["step"] + 1, line["loss"]) for line in job.run.steps]
    last = max(tmp_path.glob("wandb/offline-run-*/*.wandb"))
    assert [(row["_step"], row["focal loss"]) for row in history(last)] == expected
    assert curve(tmp_path, "focal loss") == expected and len(expected) == 6
    ((iteration, line),) = texts(tmp_path)
    assert iteration == 4 and incidents(last) == [line]


@pytest.mark.chaos
def test_ranks_stay_when_the_job_is_scaled_up_and_down(stock, tmp_path):
    job, _, _ = scaling.run_scaled(tmp_path, [3, 2], SHARDED, gpus=1, nodes=2)
    guests.check_like_stock(job, stock(scaling.FLAGS, SHARDED, ranks=2, **scaling.OPTIONS))
    assert [len({*old.values()} & {*new.values()}) for old, new in pairwise(job.processes)] == [
        2,
        2,
    ]


def wait_for_pause(step):
    """A patch: the first plan's ranks wait before `step` until they are asked to pause."""
    from everstep.trainer.rank.steps import StepCoordinator

    begin = StepCoordinator.step_begins

    def beginning(steps, number):
        if (steps._assignment.plan.generation, number) == (1, step):
            until(lambda: steps._committer.wants_pause)
        begin(steps, number)

    StepCoordinator.step_begins = beginning


@pytest.mark.chaos
def test_ranks_stay_when_another_node_is_drained(stock, tmp_path):
    flags = SMALL, LOCAL_LAYERS, "--train-iters 10"
    patches = [note_processes, partial(drain, 0, 1), partial(wait_for_pause, 5)]
    job = run_job(tmp_path, *flags, gpus=1, nodes=3, spares=1, patches=patches)
    check_same_bits(job, stock(*flags, ranks=2))
    check_survivors_stayed(job)


def shrink_checksum_buffers():
    """A patch: they take up to 64 MiB in a restore, which exceeds a tiny model's activations."""
    from everstep.trainer.features.snapshots.shards import checksums

    checksums.PIECE = 256


@pytest.mark.chaos
@pytest.mark.parametrize("has_checks", [False, True])
def test_a_process_holds_no_more_after_50_recoveries_from_kills_in_every_phase(
    stock, tmp_path, has_checks
):
    count = 50
    flags = SMALL, TUNED, f"--train-iters {4 * count + 5} --eval-iters 0 --num-layers 1"
    flags += ("--global-batch-size 2 --micro-batch-size 1",)
    faults = [*map(restart, range(4, 4 * count + 1, 4), cycle(PHASES))]
    job = run_job(
        tmp_path,
        *flags,
        "--tensorboard-dir curves --num-workers 1",
        faults=faults,
        settings=[NO_FLAPPING] if has_checks else [NO_FLAPPING, NO_CHECKS],
        patches=[note_processes, shrink_checksum_buffers],
        transformer_engine=True,
    )
    check_same_bits(job, reference := stock(*flags, ranks=2, transformer_engine=True))
    check_survivors_stayed(job)
    notes = max(notes_of(job), key=len)
    assert notes[-1]["generation"] == count + 1
    assert len({buffer for note in notes for buffer in note["buffers"]}) == 3
    # The checks' working memory is a third of this tiny model's.
    most = 1.02 * max(rank.peak_bytes for rank in reference.ranks) + has_checks * (96 << 10)
    assert max(line["peak_memory_bytes"] for line in job.run.steps) < most
    alike = [note for note in notes if note["steps"] == 3]
    for name, slack in ("gpu", 0), ("host", 16 << 20), ("descriptors", 0), ("threads", 0):
        held = [note[name] for note in alike]
        assert min(held[-5:]) <= max(held[1:6]) + slack, f"{name}: {held}"
