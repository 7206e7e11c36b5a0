"""A rank's process can run one plan after another, in different roles."""

import os
import pickle
from functools import partial
from pathlib import Path
from unittest.mock import patch

from tests.e2e.torchrun.jobs import until
from tests.gpu.megatron_loop.disturbances import wait_for_growth
from tests.gpu.megatron_loop.guests import FLAGS, check_like_stock, degrees, run_with_guests
from tests.gpu.megatron_loop.jobs import kill
from tests.gpu.megatron_loop.test_fewer_replicas import SCRIPT, SHARDED

JOB = f"{FLAGS} {SHARDED} --tensor-model-parallel-size 2 --train-iters 10 --eval-iters 0"


def keep_paused_ranks():
    """A patch: the ranks of a plan with guests survive it, and get the next plan in a file."""
    from everstep.elastic.worker.restarts import RankEnded
    from everstep.trainer.megatron_loop import rank as ranks
    from everstep.trainer.megatron_loop.assignment import Assignment
    from everstep.trainer.megatron_loop.rank import Rank
    from everstep.trainer.megatron_loop.supervisor import Supervisor

    end, start, run, kept = Supervisor._kill, Supervisor._start_rank, Rank.run, []

    def ending(worker, rank):
        if not worker._plans.newest().guests:
            return end(worker, rank)
        kept.append(rank)
        worker._rank = None
        worker._decide(RankEnded())

    def starting(worker, order):
        if not kept:
            return start(worker, order)
        worker._rank = rank = kept.pop()
        assignment = Assignment(worker._spec, worker._config, order.plan, order.place)
        worker._assignment = assignment
        worker._host_store(assignment)
        (file := Path(str(rank.pid))).write_bytes(pickle.dumps(assignment))
        file.rename(f"{rank.pid}.next")

    def running(rank, assignment):
        import torch
        from megatron.training import training

        stamps = dict(training._STARTUP_TIMESTAMPS)
        run(rank, assignment)
        if assignment.plan.guests:
            until((file := Path(f"{os.getpid()}.next")).exists)
            torch.cuda.synchronize()
            training.destroy_global_state()
            training._STARTUP_TIMESTAMPS.update(stamps)
            torch.distributed.destroy_process_group()
            rank.set_variables(assignment := pickle.loads(file.read_bytes()))
            run(rank, assignment)

    earlier = []

    def running_script(assignment, run_script=ranks._run_script):
        import torch
        from megatron.training import training

        assert torch.cuda.is_initialized() == bool(earlier), "everstep has started CUDA"
        earlier.append(assignment)
        # The script wraps this function each time that it runs.
        with patch.object(training, "train", training.train):
            run_script(assignment)

    ranks._run_script = running_script
    Supervisor._kill, Supervisor._start_rank, Rank.run = ending, starting, running


def test_a_guest_and_its_hosts_become_full_replicas_in_the_same_processes(stock, tmp_path):
    job = run_with_guests(
        tmp_path,
        JOB,
        gpus=4,
        faults=[kill(1, "backward", heal_at_step=3)],
        patches=[partial(wait_for_growth, 7), keep_paused_ranks],
    )
    assert degrees(job) == [[2, 2], [1, 2], [2, 2]], job.run.output
    assert len([*tmp_path.glob("*.next")]) == 3
    check_like_stock(job, stock(JOB, ranks=4, script=SCRIPT, transformer_engine=True))
