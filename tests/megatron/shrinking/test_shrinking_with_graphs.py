"""A job with CUDA graphs shrinks. It keeps them, unless its steps do what no graph can follow."""

from functools import partial

import pytest
import torch

from tests.megatron.support.bridge_jobs import EXACT, STOCK, check_on_fewer_replicas, run_recipe
from tests.megatron.support.disturbances import wait_for_growth
from tests.megatron.support.flags import EXPERTS, VIRTUAL
from tests.megatron.support.graphs import GRAPHS, SHORT
from tests.megatron.support.guests import FLAGS, check_like_stock, degrees, run_with_guests
from tests.megatron.support.jobs import kill, run_job
from tests.megatron.support.numbered import SCRIPT, Job, assert_same_training, differences

ROUTERS = "--cuda-graph-modules attn moe_router"


def note_replays(folder):
    """A patch: a rank that replays a graph leaves a file with the size of its world."""
    plain = torch.cuda.CUDAGraph.replay

    def replay(self):
        (folder / f"{torch.distributed.get_world_size()}.replayed").touch()
        plain(self)

    torch.cuda.CUDAGraph.replay = replay


def worlds_with_graphs(job):
    return {int(file.stem) for file in job.folder.glob("*.replayed")}


@pytest.mark.parametrize(
    ("gpus", "batch", "worlds"),
    [
        pytest.param(2, 2, {2, 1}, id="kept"),
        pytest.param(3, 3, {3}, id="dummies", marks=pytest.mark.chaos),
    ],
)
def test_full_iteration_graph_is_kept_only_without_dummies(stock, tmp_path, gpus, batch, worlds):
    flags = f"{SHORT} --global-batch-size {batch} --cuda-graph-impl full_iteration"
    flags += " --eval-interval 4 --eval-iters 2"
    faults, patches = [kill(2, "backward", 1)], [partial(note_replays, tmp_path)]
    job = run_job(
        tmp_path, flags, gpus=gpus, faults=faults, patches=patches, transformer_engine=True
    )
    check_like_stock(job, stock(flags, ranks=gpus, transformer_engine=True))
    assert worlds_with_graphs(job) == worlds
    assert ("graphs are off" in job.entries("plan")[-1]["reason"]) == (len(worlds) == 1)


@pytest.mark.chaos
def test_full_replica_keeps_its_graphs_beside_a_guest(stock, tmp_path):
    flags = f"""{FLAGS} {GRAPHS} --tensor-model-parallel-size 2 --train-iters 10
    --global-batch-size 4 --cuda-graph-impl transformer_engine"""
    faults = [kill(2, "backward", 1, heal_at_step=3)]
    patches = [partial(wait_for_growth, 7), partial(note_replays, tmp_path)]
    job = run_with_guests(tmp_path, flags, gpus=4, faults=faults, patches=patches)
    assert degrees(job) == [[2, 2], [2, 1], [2, 2]], job.run.output
    assert worlds_with_graphs(job) == {4, 2}
    # Even in float32, these graphs round their inputs to bfloat16, which the guest does not.
    expected = stock(flags, ranks=4, script=SCRIPT, transformer_engine=True)
    check_like_stock(job, expected, tolerance=2e-3)


@pytest.mark.chaos
@pytest.mark.parametrize(
    ("kind", "tolerance"),
    [
        # Megatron logs the router losses of these graphs' warm-up too.
        pytest.param("local --cuda-graph-warmup-steps 0", 1e-5, id="local"),
        pytest.param(f"transformer_engine {VIRTUAL} --bf16", 2e-3, id="engine"),
    ],
)
def test_kept_layer_graphs_follow_a_longer_step_and_weight_router_losses(tmp_path, kind, tolerance):
    flags = f"{EXPERTS} {GRAPHS} {ROUTERS} --cuda-graph-impl {kind} --eval-iters 0"
    job = Job(flags, 4, 2, "--global-batch-size 8")
    full = job.run_full(tmp_path / "full")
    assert differences(full, job.run_fewer(tmp_path / "fewer", KEEPS_GRAPHS="1"), tolerance) == []


@pytest.mark.chaos
def test_megatrons_own_graphs_are_switched_off(tmp_path):
    job = Job(f"{EXPERTS} --no-check-for-nan-in-loss-and-grad", 2, 1, "--global-batch-size 8")
    full = job.run_full(tmp_path / "full")
    for kind, more in ("local", ROUTERS), ("full_iteration", ""):
        graphs = f"--cuda-graph-impl {kind} {more} --cuda-graph-warmup-steps 1"
        assert_same_training(full, job.run_fewer(tmp_path / kind, graphs))


@pytest.mark.chaos
@pytest.mark.parametrize(("kind", "warm_up"), [("transformer_engine", 0), ("full_iteration", 1)])
def test_a_bridge_recipe_drops_a_replica(stock, tmp_path, kind, warm_up):
    graphs = f"""model.cuda_graph_impl='{kind}' model.cuda_graph_warmup_steps={warm_up}
    model.use_te_rng_tracker=True rng.te_rng_tracker=True ddp.check_for_nan_in_grad=False
    rerun_state_machine.check_for_nan_in_loss=False"""
    faults, patches = [kill(2, "backward", 1)], [partial(note_replays, tmp_path)]
    job = run_recipe(tmp_path, EXACT, graphs, gpus=3, faults=faults, patches=patches)
    # Transformer Engine's graphs round to bfloat16, which magnifies another order of summation.
    tolerance = 5e-5 if kind == "transformer_engine" else 1e-5
    check_on_fewer_replicas(job, stock(EXACT, graphs, ranks=3, **STOCK), tolerance)
    assert worlds_with_graphs(job) == {3, 2}
    assert {*job.processes[1].values()} < {*job.processes[0].values()}
