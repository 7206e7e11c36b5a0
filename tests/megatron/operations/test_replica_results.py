"""One step late, the ranks still know what each replica has computed."""

import json
from functools import partial
from pathlib import Path
from statistics import fmean

import pytest

from tests.gpu.stock_megatron.jobs import SMALL, TUNED
from tests.megatron.support import graphs
from tests.megatron.support.bridge_jobs import run_recipe
from tests.megatron.support.jobs import run_job
from tests.megatron.support.numbered import SCRIPT

pytestmark = pytest.mark.chaos

NO_CHECK = "--no-check-for-nan-in-loss-and-grad"


def ask_after_each_step(measured_from):
    """A patch: rank 0 writes the replicas' results of the previous step to a file."""
    from everstep.trainer.rank.steps import StepCoordinator

    def step_logged(steps, step, logged, plain=StepCoordinator.step_logged):
        plain(steps, step, logged)
        if step + 1 == measured_from:
            steps._numerics._reruns.evidence.local._is_measured = lambda _: True
        ranks = steps._numerics._reruns.evidence.local.of_ranks(step - 1)
        if steps._assignment.rank == 0 and step:
            results = [it.loss_sum / it.terms for it in ranks], [it.grad_norm for it in ranks]
            Path(f"results-{step - 1}").write_text(json.dumps(results))

    StepCoordinator.step_logged = step_logged


def check_results(job, replicas, *, norms_from):
    assert job.run.summary["outcome"] == "completed", job.run.output
    assert not job.entries("failure"), job.run.output
    for line in job.run.steps[:-1]:
        losses, norms = json.loads((job.folder / f"results-{line['step']}").read_text())
        assert len({*losses}) == replicas
        # Megatron weighs the replicas by their unmasked tokens.
        assert min(losses) - 1e-5 < line["loss"] < max(losses) + 1e-5
        if line["step"] < norms_from:
            assert not any(norms)
        elif replicas == 1:
            assert norms == pytest.approx([line["grad_norm"]], rel=1e-4)
        else:
            assert len({*norms}) == replicas and fmean(norms) > line["grad_norm"]


@pytest.mark.parametrize(
    ("flags", "gpus", "norms_from"),
    [
        pytest.param("--rerun-mode disabled", 1, 0, id="Megatron's norms"),
        pytest.param(f"--rerun-mode disabled {NO_CHECK}", 2, 3, id="no check"),
    ],
)
def test_the_results_add_up_to_what_megatron_logs(tmp_path, flags, gpus, norms_from):
    any_version = {"script": SCRIPT, "transformer_engine": True}
    patches = [partial(ask_after_each_step, 3)]
    job = run_job(tmp_path, SMALL, TUNED, flags, gpus=gpus, patches=patches, **any_version)
    check_results(job, gpus, norms_from=norms_from)


def test_a_full_iteration_graph_overwrites_no_measured_result(tmp_path):
    flags = graphs.SHORT, "--num-layers 1 --global-batch-size 2 --cuda-graph-impl full_iteration"
    patches = [partial(ask_after_each_step, 1)]
    job = run_job(tmp_path, *flags, gpus=1, patches=patches, transformer_engine=True)
    check_results(job, 1, norms_from=1)


def test_a_recipe_of_bridge_has_the_results_without_its_checks(tmp_path):
    unchecked = "ddp.check_for_nan_in_grad=False rerun_state_machine.check_for_nan_in_loss=False"
    job = run_recipe(tmp_path, unchecked, gpus=1, patches=[partial(ask_after_each_step, 3)])
    check_results(job, 1, norms_from=3)
