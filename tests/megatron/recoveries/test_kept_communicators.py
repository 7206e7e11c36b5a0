"""In every kind of parallelism, survivors keep their processes and their intact communicators."""

from functools import partial

import pytest

from tests.gpu.stock_megatron.jobs import SMALL
from tests.megatron.support.bridge_jobs import STOCK, run_recipe
from tests.megatron.support.disturbances import lose_memory_with_workers
from tests.megatron.support.jobs import check_in_place, kill, run_job
from tests.megatron.support.layouts import LAYOUTS

# Learned positions would be looked up with the garbage of an aborted broadcast.
FLAGS = """--position-embedding-type rope --train-iters 24 --eval-interval 18
--save saved --save-interval 21"""
SETTINGS = (
    "health.flap_window_seconds=0.001",
    "health.progress_floor_seconds=10",
    "health.heartbeat_seconds=0.5",
)
again = partial(kill, heal_at_step=0)
FAULTS = [
    again(3, "backward"),
    again(7, "forward", 1),
    again(11, "backward", 1, kind="stuck"),
    again(14, "optimizer"),
    again(17, "evaluation", 1),
    again(20, "checkpoint", args={"during": "writing"}),
]
TROUBLE = {
    "nodes": 2,
    "faults": FAULTS,
    "settings": SETTINGS,
    "patches": [partial(lose_memory_with_workers, 0)],
}

pytestmark = pytest.mark.chaos


@pytest.mark.parametrize("name", ["DP2", "float16 with overflows"])
def test_a_data_parallel_rank_stays_through_a_lost_node_kills_and_a_hang(stock, tmp_path, name):
    flags = SMALL, LAYOUTS[name].flags, FLAGS
    job = run_job(tmp_path, *flags, gpus=1, transformer_engine=True, **TROUBLE)
    check_in_place(job, stock(*flags, ranks=2, transformer_engine=True), kept=[1] * len(FAULTS))
    assert len(job.entries("hang")) == 1


def test_a_rank_of_bridge_stays_through_a_lost_node_kills_and_a_hang(stock, tmp_path):
    given = "train.train_iters=24 validation.eval_interval=18 checkpoint.save_interval=21"
    job = run_recipe(tmp_path, given, gpus=1, **TROUBLE)
    check_in_place(job, stock(given, ranks=2, **STOCK), kept=[1] * len(FAULTS))
    assert len(job.entries("hang")) == 1


@pytest.mark.parametrize(
    "name", ["TP2 x DP2", "virtual stages", "CP2", "two expert-parallel groups"]
)
def test_survivors_stay_through_a_lost_node_kills_and_a_hang(stock, tmp_path, name):
    flags = SMALL, LAYOUTS[name].flags, FLAGS
    job = run_job(tmp_path, *flags, transformer_engine=True, **TROUBLE)
    check_in_place(job, stock(*flags, ranks=4, transformer_engine=True), kept=[2, 3, 3, 3, 3, 3])
    assert len(job.entries("hang")) == 1
    # In a step, it depends on timing what is in step. In a save, all ranks wait at one place.
    *earlier, in_save = [it["kept_communicators"] for it in job.entries("ranks_kept")]
    assert in_save > 0 and sum(earlier) > 0
