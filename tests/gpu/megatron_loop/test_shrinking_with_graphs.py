"""A job with CUDA graphs shrinks, and then trains without them.

The emulator cannot capture a graph. These jobs are therefore at full size only during warm-up
steps, and would fail if they tried to capture one on fewer GPUs.
"""

from functools import partial

import pytest

from tests.gpu.megatron_loop.bridge_jobs import EXACT, STOCK, run_recipe
from tests.gpu.megatron_loop.disturbances import wait_for_growth
from tests.gpu.megatron_loop.guests import FLAGS, check_like_stock, degrees, run_with_guests
from tests.gpu.megatron_loop.jobs import kill
from tests.gpu.megatron_loop.test_bridge import check_on_fewer_replicas
from tests.gpu.megatron_loop.test_fewer_replicas import EXPERTS, SCRIPT, Job, assert_same_training

pytestmark = pytest.mark.chaos


def test_a_job_continues_at_reduced_tp_and_returns_to_full_size(stock, tmp_path):
    flags = f"{FLAGS} --tensor-model-parallel-size 2 --train-iters 10"
    graphs = "--cuda-graph-impl transformer_engine --cuda-graph-warmup-steps 4"
    faults, patches = [kill(1, "backward", 1, heal_at_step=4)], [partial(wait_for_growth, 7)]
    job = run_with_guests(tmp_path, flags, graphs, gpus=4, faults=faults, patches=patches)
    assert degrees(job) == [[2, 2], [2, 1], [2, 2]], job.run.output
    assert "CUDA graphs are off" in job.run.output
    check_like_stock(job, stock(flags, ranks=4, script=SCRIPT, transformer_engine=True))


def test_megatrons_own_graphs_are_switched_off(tmp_path):
    job = Job(f"{EXPERTS} --no-check-for-nan-in-loss-and-grad", 2, 1, "--global-batch-size 8")
    full = job.run_full(tmp_path / "full")
    for kind, more in ("local", "--cuda-graph-modules attn moe_router"), ("full_iteration", ""):
        graphs = f"--cuda-graph-impl {kind} {more} --cuda-graph-warmup-steps 1"
        assert_same_training(full, job.run_fewer(tmp_path / kind, graphs))


def test_a_bridge_recipe_drops_a_replica(stock, tmp_path):
    graphs = """model.cuda_graph_impl='transformer_engine' model.cuda_graph_modules=['attn']
    model.use_te_rng_tracker=True rng.te_rng_tracker=True"""
    job = run_recipe(tmp_path, EXACT, graphs, gpus=3, faults=[kill(1, "backward", 1)])
    check_on_fewer_replicas(job, stock(EXACT, ranks=3, **STOCK))
