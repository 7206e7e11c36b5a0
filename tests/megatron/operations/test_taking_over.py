"""A colleague takes over a run on one machine, with nothing but its folder."""

import os
import re
from contextlib import ExitStack

import pytest

from everstep.trainer.launch.exit_codes import ExitCode
from tests.e2e.slurm.batch_scripts import FLAGS, STEPS
from tests.emulator import ROOT
from tests.emulator.environment import variables
from tests.gpu.stock_megatron.oracle import connections, run_stock, words
from tests.megatron.support.background import BackgroundJob
from tests.support.launcher import lose
from tests.support.team import EVERSTEP, change_the_pager, check_taken_over, pager, team

GATED = ROOT / "tests/e2e/slurm/pretrain_gated.py"
SAVES = "--save checkpoints --load checkpoints --save-interval 4"


@pytest.mark.chaos
def test_another_user_resumes_a_killed_run_and_changes_its_pager(tmp_path, monkeypatch):
    stock = run_stock(tmp_path / "stock", *FLAGS, "--save checkpoints", ranks=2)
    for name, value in variables(2).items():
        monkeypatch.setenv(name, value)
    with team() as (folder, owner, colleague, outsider), ExitStack() as cleanup:
        job = BackgroundJob(folder, cleanup)
        (folder / "hold-6").touch()
        (folder / "hold-10").touch()
        own = connections() | {"NCCL_DEBUG": "WARN", "WANDB_API_KEY": "the-owners-key"}
        exported = "env", *(f"{name}={value}" for name, value in own.items())
        options = "--nproc-per-node=2", "--run-dir=run", "--set=health.progress_floor_seconds=600"
        first = job.launch(
            ["megatron", *options, "--set", pager("first"), GATED, *words(*FLAGS, SAVES)],
            program=(*owner.words("002", folder), *exported, *EVERSTEP),
        )
        job.wait_for(lambda: (folder / "reached-6").exists() and job.entries("checkpoint"))
        while first.descendants():
            lose(first)
        (folder / "hold-6").unlink()

        code, said = outsider.everstep("resume", job.run_dir)
        assert code == ExitCode.REFUSED and "You are not in the run's group" in said
        code, said = colleague.everstep("resume", job.run_dir)
        assert code == ExitCode.REFUSED and "--set notify.command=" in said, said
        assert re.search("NCCL_DEBUG=WARN.*The last launch had .*WANDB_API_KEY", said, re.S), said
        assert str(GATED) in said and "token-of" not in said and "the-owners-key" not in said

        second = job.launch(
            ["resume", folder / "checkpoints", "--set", pager("second")],
            program=(*colleague.words(), *EVERSTEP),
        )
        job.wait_for((folder / "reached-10").exists)
        change_the_pager(job, colleague)
        (folder / "hold-10").unlink()
        assert job.finish(second).exit_code == ExitCode.COMPLETED, job.logs()

        check_taken_over(job, colleague, stock.losses)
        last = (folder / f"checkpoints/iter_{STEPS:07}").stat()
        assert last.st_uid == colleague.uid and last.st_mode & (os.W_OK << 3)
