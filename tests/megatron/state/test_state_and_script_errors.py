"""State that changes in the forward pass, weights that are not finite, and a script's own bugs."""

import re
from functools import partial

import pytest

from everstep.trainer.launch.exit_codes import ExitCode
from everstep.trainer.views.report import report
from tests.gpu.stock_megatron.jobs import SMALL, TUNED
from tests.megatron.support import PROGRAMS
from tests.megatron.support.disturbances import spoil_while_training
from tests.megatron.support.jobs import check_same_bits, kill, run_job

SAVES_THAT_STEP = "--save saved --save-interval 4"
ALL_REPLICAS = "parallel.min_replicas=2"
OPTIONS = {"script": PROGRAMS / "pretrain_troubled.py", "transformer_engine": True}


def test_buffers_extra_state_and_amax_history_are_those_of_the_steps_end(
    stock, tmp_path, monkeypatch
):
    """The new ranks also run the code that the job started with, though it was edited since."""
    monkeypatch.setenv("TROUBLE", "drift")
    script, module = tmp_path / "mine.py", tmp_path / "my_module.py"
    script.write_text("import runpy, my_module; runpy.run_path(my_module.PATH)")
    module.write_text(f"PATH = '{OPTIONS['script']}'")
    job = run_job(
        tmp_path / "job",
        SMALL,
        TUNED,
        script=script,
        faults=[kill(4, "backward", heal_at_step=0)],
        patches=[partial(spoil_while_training, script, module)],
        transformer_engine=True,
    )
    check_same_bits(job, stock(SMALL, TUNED, ranks=2, environment={"TROUBLE": "drift"}, **OPTIONS))
    assert job.entries("plan")[-1]["snapshot"] >= 1


@pytest.mark.parametrize("saves", ["", pytest.param(SAVES_THAT_STEP, marks=pytest.mark.chaos)])
def test_weights_that_are_not_finite_are_never_committed(stock, tmp_path, monkeypatch, saves):
    """Megatron is told not to look, so only everstep can notice."""
    monkeypatch.setenv("TROUBLE", "nan")
    job = run_job(tmp_path, SMALL, TUNED, saves, "--no-check-for-nan-in-loss-and-grad", **OPTIONS)
    check_same_bits(job, stock(SMALL, TUNED, ranks=2, transformer_engine=True))
    (error,) = job.entries("script_error")
    assert "not finite" in error["error"] and error["step"] == 3
    assert job.entries("plan")[-1]["snapshot"] in (1, 2)


def test_an_error_that_repeats_halts_the_job_with_a_checkpoint(tmp_path, monkeypatch):
    monkeypatch.setenv("TROUBLE", "raise")
    job = run_job(tmp_path, SMALL, TUNED, "--save saved --save-interval 100", **OPTIONS)
    assert (job.run.summary["outcome"], job.run.exit_code) == ("halted", ExitCode.HALTED)
    assert job.run.output.count("in look_up_the_label") == 1, job.run.output
    # Megatron's timer also prints an error of the forward pass, but without the outer frames.
    logs = "".join(log.read_text() for log in job.run.directory.glob("logs/node*.log"))
    assert re.search(r"in pretrain\n(  .*\n)+.*in look_up_the_label", logs)
    assert not job.entries("failure") and not job.entries("quarantined")
    assert (tmp_path / "saved/latest_checkpointed_iteration.txt").read_text() == "3"
    assert [line["step"] for line in job.run.steps] == [0, 1, 2]
    page, times = report(job.run.directory), len(job.entries("attempt_failed"))
    assert "Fix the error in the script" in page
    assert f"{times} times in a row. The job halted" in page


@pytest.mark.parametrize(
    ("trouble", "option"),
    [("outage", ""), pytest.param("hiccup", "--max-restarts 2", marks=pytest.mark.chaos)],
)
def test_an_error_that_passes_is_waited_out_with_the_state_on_disk(
    stock, tmp_path, monkeypatch, trouble, option
):
    monkeypatch.setenv("TROUBLE", trouble)
    saves, options = "--save saved --save-interval 100", option
    job = run_job(
        tmp_path, SMALL, TUNED, saves, options=options, settings=[ALL_REPLICAS], **OPTIONS
    )
    check_same_bits(job, stock(SMALL, TUNED, ranks=2, transformer_engine=True))
    assert [entry["step"] for entry in job.entries("snapshot_written")] == [1]
    assert "The job tries again in 2 s" in job.run.output


@pytest.mark.chaos
def test_a_device_assert_that_follows_its_rank_halts_with_a_checkpoint(tmp_path, monkeypatch):
    monkeypatch.setenv("TROUBLE", "assert")
    job = run_job(tmp_path, SMALL, TUNED, "--save saved --save-interval 100", spares=1, **OPTIONS)
    assert job.run.exit_code == ExitCode.HALTED, job.run.output
    devices = [entry["devices"] for entry in job.entries("attempt_failed")]
    assert devices[-2:] == [["node0/0"], ["node0/1"]] and not job.entries("quarantined")
    assert "device-side assert" in job.entries("halt")[0]["reason"]
    saved = int((tmp_path / "saved/latest_checkpointed_iteration.txt").read_text())
    assert saved == len(job.run.steps) >= 2


@pytest.mark.parametrize(
    "trouble", ["memory", pytest.param("nccl memory", marks=pytest.mark.chaos)]
)
def test_a_job_that_does_not_fit_on_fewer_replicas_saves_and_waits(tmp_path, monkeypatch, trouble):
    """Until it loses a GPU, it also trains on while threads of its script raise."""
    monkeypatch.setenv("TROUBLE", trouble)
    job = run_job(
        tmp_path,
        SMALL,
        TUNED,
        "--save saved --save-interval 100",
        faults=[kill(3, "backward", replica=1)],
        settings=["cluster.return_timeout_seconds=1"],
        **OPTIONS,
    )
    assert job.run.summary["outcome"] == "saved", job.run.output
    assert [entry["kind"] for entry in job.entries("attempt_failed")] == ["memory"] * 2
    assert "ran out of memory on 1 GPU" in job.run.output and not job.entries("quarantined")
