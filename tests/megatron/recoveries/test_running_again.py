"""A process that survives a failure runs the script again as if it had never run it."""

import pytest

from everstep.trainer.tools.emulator.engine import WORKSPACE_SIZE
from tests.gpu.stock_megatron.jobs import SMALL, TUNED
from tests.megatron.support import PROGRAMS
from tests.megatron.support.jobs import check_in_place, kill, run_job

SCRIPT = {"script": PROGRAMS / "pretrain_run_again.py", "transformer_engine": True}
FLAGS = SMALL, TUNED, "--num-workers 1 --position-embedding-type rope"


def test_a_script_that_wraps_its_loss_is_not_applied_twice(stock, tmp_path):
    faults = [kill(2, "backward", 1, heal_at_step=0), kill(4, "forward", 1, heal_at_step=0)]
    settings = ["health.flap_window_seconds=0.001"]
    job = run_job(tmp_path, *FLAGS, faults=faults, settings=settings, **SCRIPT)
    check_in_place(job, stock(*FLAGS, ranks=2, **SCRIPT), kept=[1, 1])
    assert (tmp_path / f"exited-{job.processes[0][0]}").exists()
    assert not any("FileExists" in it.read_text() for it in job.run.directory.glob("logs/*.log"))


@pytest.mark.chaos
@pytest.mark.parametrize(
    "more",
    [
        "",
        "--fp8-format hybrid --fp8-amax-history-len 4",
        "--num-experts 2 --moe-grouped-gemm --disable-bias-linear --moe-aux-loss-coeff 0.01",
    ],
)
def test_workspaces_that_dwarf_the_model_do_not_cost_a_rank_its_process(
    tmp_path, monkeypatch, more
):
    monkeypatch.setenv(WORKSPACE_SIZE, str(32 << 20))
    faults = [kill(3, "backward", 1, heal_at_step=0)]
    job = run_job(tmp_path, *FLAGS, more, faults=faults, transformer_engine=True)
    assert job.run.summary["outcome"] == "completed" and not job.reports
    assert [it["kept_ranks"] for it in job.entries("ranks_kept")] == [1]


@pytest.mark.chaos
def test_only_the_rank_whose_weights_are_kept_alive_is_replaced(stock, tmp_path, monkeypatch):
    flags = *FLAGS, "--global-batch-size 6"
    monkeypatch.setenv("KEEPS_WEIGHTS", "1")
    faults = [kill(3, "backward", 2, heal_at_step=0)]
    job = run_job(tmp_path, *flags, gpus=3, faults=faults, **SCRIPT)
    check_in_place(job, stock(*flags, ranks=3, **SCRIPT), kept=[1])
    assert "GPU memory could not be freed" in str(job.entries("ranks_kept"))
