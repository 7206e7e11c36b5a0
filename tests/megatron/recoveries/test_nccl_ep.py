"""A rank with NCCL EP keeps its process if the communicator of its experts stays intact."""

import pytest

from tests.gpu.stock_megatron.jobs import SMALL
from tests.megatron.support.bridge_jobs import STOCK, run_recipe
from tests.megatron.support.jobs import check_in_place, kill, run_job
from tests.megatron.support.spares import check_warm_spare_joined, wait_for_warm_up

FLAGS = f"""{SMALL} --train-iters 8 --bf16 --use-distributed-optimizer --num-experts 4
--disable-bias-linear --expert-model-parallel-size 2 --moe-token-dispatcher-type flex
--moe-flex-dispatcher-backend ncclep --moe-router-dtype fp32"""
ENGINE = {"transformer_engine": True}
SAME_SIZE = ["parallel.min_replicas=4"]
IMPATIENT = ["health.progress_floor_seconds=10", "health.heartbeat_seconds=0.5"]


def run(folder, fault, **options):
    return run_job(folder, FLAGS, faults=[fault], **ENGINE, **{"gpus": 4} | options)


def stop_early():
    """A patch: rank 2 leaves its plan before step 3, in which its peer waits for its tokens."""
    from everstep.trainer.rank.steps import StepCoordinator

    def beginning(steps, number, plain=StepCoordinator.step_begins):
        plain(steps, number)
        if (steps._assignment.plan.generation, steps._assignment.rank, number) == (1, 2, 3):
            steps._watch.interruption.stand_by()

    StepCoordinator.step_begins = beginning


@pytest.mark.chaos
def test_the_other_group_of_experts_stays_through_a_kill(stock, tmp_path):
    job = run(tmp_path, kill(3, "optimizer", heal_at_step=0), settings=SAME_SIZE)
    check_in_place(job, stock(FLAGS, ranks=4, **ENGINE), kept=[2])


@pytest.mark.chaos
def test_a_hang_aborts_all_communicators_and_no_rank_tries_to_stay(stock, tmp_path):
    hang = kill(3, "backward", kind="stuck", heal_at_step=0)
    job = run(tmp_path, hang, settings=SAME_SIZE + IMPATIENT)
    check_in_place(job, stock(FLAGS, ranks=4, **ENGINE), kept=[0])
    assert "NCCL EP cannot be released" in str(job.entries("ranks_kept"))
    assert not job.entries("in_place_failed")


@pytest.mark.chaos
def test_a_rank_that_waits_for_a_stopped_peer_soon_gives_up(stock, tmp_path):
    fault = kill(3, "forward", heal_at_step=0)
    job = run(tmp_path, fault, settings=SAME_SIZE, patches=[stop_early])
    check_in_place(job, stock(FLAGS, ranks=4, **ENGINE), kept=[1])
    assert "a rank that had stopped earlier" in str(job.entries("ranks_kept"))
    assert not job.entries("in_place_failed")


@pytest.mark.chaos
def test_a_spare_warms_up_without_nccl_ep(stock, tmp_path):
    job = run(tmp_path, kill(4, "optimizer"), gpus=5, spares=1, patches=[wait_for_warm_up])
    check_in_place(job, stock(FLAGS, ranks=4, **ENGINE), kept=[2])
    check_warm_spare_joined(job)


@pytest.mark.chaos
def test_ranks_of_bridge_get_new_processes(stock, tmp_path):
    given = """train.train_iters=6 train.global_batch_size=8 model.num_moe_experts=4
    model.expert_model_parallel_size=2 model.add_bias_linear=False
    model.moe_token_dispatcher_type='flex'
    model.moe_flex_dispatcher_backend='ncclep' mixed_precision='bf16_mixed'"""
    fault = kill(3, "optimizer", heal_at_step=0)
    job = run_recipe(tmp_path, given, gpus=4, faults=[fault], settings=SAME_SIZE)
    check_in_place(job, stock(given, ranks=4, **STOCK), kept=[0])
    assert not job.entries("in_place_failed")
