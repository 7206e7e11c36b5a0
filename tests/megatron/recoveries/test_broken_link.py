"""A node's link breaks for good, and a job with default settings finds that node."""

from functools import partial

from everstep.trainer.tools.emulator import hardware
from tests.megatron.support import jobs

ITERATIONS = 8


def break_link_in_step(folder, broken_step):
    """A patch, which cuts off node 1."""
    from everstep.trainer.rank.steps import StepCoordinator

    def begin(steps, step, plain=StepCoordinator.step_begins):
        if step == broken_step:
            hardware.Hardware(folder).break_link([1], "error")
        plain(steps, step)

    StepCoordinator.step_begins = begin


def test_the_pair_test_names_the_node_and_a_spare_replaces_it(tmp_path, monkeypatch):
    monkeypatch.setenv(hardware.FOLDER, str(tmp_path / "hardware"))
    monkeypatch.setattr(jobs, "SETTINGS", ())
    job = jobs.run_job(
        tmp_path,
        *jobs.TINY,
        f"--train-iters {ITERATIONS}",
        gpus=1,
        nodes=3,
        spares=1,
        patches=[partial(break_link_in_step, tmp_path / "hardware", 4)],
    )
    assert job.run.summary["outcome"] == "completed", job.run.output
    assert [line["step"] for line in job.run.steps] == list(range(ITERATIONS))
    (test,) = job.entries("pair_test")
    assert list(test["bad_nodes"]) == ["node1"], test
    assert "ibv_modify_qp" in test["bad_nodes"]["node1"]
    *failed, last = job.entries("plan")
    assert len(failed) <= 3
    assert last["slots"] == {"replica 1 slot 0": "node2/0#1"}
    assert not job.run.left_over
