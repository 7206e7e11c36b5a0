"""A job recovers while W&B is down, and its run has every iteration once W&B is back."""

import threading
from pathlib import Path

from tests.e2e.torchrun.jobs import until
from tests.gpu.stock_megatron.jobs import LOCAL_LAYERS, SMALL
from tests.megatron.support.installation import find_optional_packages
from tests.megatron.support.jobs import kill, run_job
from tests.megatron.support.loggers import LOGGERS
from tests.support.wandb_server import wandb_server


def meet_the_outage():
    """A patch: the last rank waits for the outage to begin in step 2, and to end in step 5."""
    from everstep.trainer.features.metrics import loggers, wandb_client

    loggers.RESUME_SECONDS = loggers.LEAVING_SECONDS = 2.0
    loggers.KILLED_SECONDS, wandb_client.PAUSE_SECONDS = 60.0, 0.1
    mark = loggers.Loggers.mark

    def mark_and_wait(self, iteration):
        if self._iteration is not None and iteration in (2, 5):
            Path(f"reached-{iteration}").touch()
            until(Path(f"may-pass-{iteration}").exists)
        mark(self, iteration)

    loggers.Loggers.mark = mark_and_wait


def break_and_repair(server, folder):
    until((folder / "reached-2").exists)
    server.outage = 502
    (folder / "may-pass-2").touch()
    until((folder / "reached-5").exists)
    with server.changed:
        (run,) = server.runs.values()
        run.config, server.outage = "", 0
        server.changed.wait_for(lambda: run.config)
    (folder / "may-pass-5").touch()


def test_the_last_rank_recovers_in_place_during_an_outage(tmp_path, monkeypatch):
    with wandb_server() as server:
        for name, value in server.variables(tmp_path).items():
            monkeypatch.setenv(name, value)
        threading.Thread(target=break_and_repair, args=(server, tmp_path), daemon=True).start()
        job = run_job(
            *(tmp_path, SMALL, LOCAL_LAYERS, LOGGERS),
            faults=[kill(3, "backward", heal_at_step=0)],
            patches=[find_optional_packages, meet_the_outage],
        )
    assert job.run.summary["outcome"] == "completed", job.run.output
    assert "logs offline" in job.run.output and "cannot be used again" not in job.run.output
    assert not job.entries("in_place_failed")
    expected = [(line["step"] + 1, line["loss"]) for line in job.run.steps]
    assert server.curves("focal loss") == [expected] and len(expected) == 6
