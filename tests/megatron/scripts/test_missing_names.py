"""A fork that lacks some of Megatron's names loses the features that use them, and no more."""

from functools import partial

import pytest

from tests.gpu.stock_megatron.jobs import LOCAL_LAYERS, SMALL, TUNED
from tests.megatron.support.jobs import check_same_bits, kill, run_job


def remove_names(but_in=None):
    """A patch: Megatron lacks a name each for MIMO, snapshots and reduced TP in the ranks."""
    from everstep.trainer.rank.rank import Rank

    run = Rank.run

    def running(rank, assignment):
        from megatron.core.hyper_comm_grid import HyperCommGrid
        from megatron.core.optimizer.optimizer import Float16OptimizerWithFloat16Params
        from megatron.core.transformer.moe.router import TopKRouter

        del HyperCommGrid.register_view, TopKRouter._maintain_float32_expert_bias
        if assignment.rank != but_in:
            del Float16OptimizerWithFloat16Params._copy_main_params_to_model_params
        run(rank, assignment)

    Rank.run = running


def test_a_job_recovers_from_a_checkpoint_if_snapshots_lack_a_name(stock, tmp_path):
    flags = SMALL, TUNED, LOCAL_LAYERS
    job = run_job(
        tmp_path,
        *flags,
        "--save saved --save-interval 3",
        gpus=3,
        spares=1,
        faults=[kill(5, "backward")],
        patches=[remove_names],
    )
    assert job.entries("plan")[-1]["state_source"] == "checkpoint", job.run.output
    assert "lacks megatron.core.optimizer.optimizer.Float16" in str(job.run.journal)
    check_same_bits(job, stock(*flags, ranks=2))


def rank_0_comes_first():
    """A patch: it is always rank 1 that finds the difference."""
    from everstep.trainer.rank.generation import _InFullReplica

    def check(generation, plain=_InFullReplica._check_same_features):
        if generation._assignment.rank:
            generation._world.store.get("features")
        plain(generation)

    _InFullReplica._check_same_features = check


@pytest.mark.chaos
def test_ranks_whose_megatrons_have_different_features_do_not_train_together(tmp_path):
    patches = partial(remove_names, but_in=0), rank_0_comes_first
    job = run_job(tmp_path, SMALL, LOCAL_LAYERS, "--train-iters 6", patches=patches)
    assert "Install the same Megatron on all nodes" in job.run.output
    assert job.run.summary["outcome"] == "completed", job.run.output
    assert [line["step"] for line in job.run.steps] == list(range(6))
    assert all(line["degrees"] == [[1]] for line in job.run.steps)
