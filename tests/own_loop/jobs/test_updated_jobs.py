"""`everstep update` on everstep's own loop, with real processes."""

import json

import pytest
from typer.testing import CliRunner

from everstep.elastic.checkpoint.folder import list_checkpoints
from everstep.trainer.cli.main import app
from tests.e2e.torchrun.jobs import SMALL, Job, until
from tests.own_loop.jobs.checks import check_comparison
from tests.own_loop.jobs.paced import PACED
from tests.support.launcher import ONE_PIECE, launch, run_job


def call(*words):
    return CliRunner().invoke(app, [*map(str, words)])


@pytest.mark.chaos
def test_updates_outlast_a_kill_and_a_resume_and_equal_stages_in_the_job_file(tmp_path):
    old, new = tmp_path / "old.txt", tmp_path / "new.txt"
    old.write_text("".join(f"{n} squared is {n * n}. " for n in range(500)))
    new.write_text("".join(f"The half of {2 * n} is {n}! " for n in range(500)))
    health = {"agent_timeout_seconds": 20, "heartbeat_timeout_seconds": 20}
    job = Job(tmp_path).write(
        data={"path": str(old)},
        checkpoint={"every_steps": 1000},
        health=health | {"quarantine_max_seconds": 0.01},
    )

    def update(*overrides):
        return call("update", job.run_dir, *(word for e in overrides for word in ("--set", e)))

    def end(started):
        started.process.terminate()
        output, _ = started.process.communicate()
        assert job.entries("checkpoint") and not started.left_over(), output

    with launch(["run", *job.words], PACED) as started:
        job.trains_on(0, 1)
        refused = update(f"data.path={tmp_path}/missing.txt")
        assert refused.exit_code == 2 and "missing.txt" in refused.output, refused.output
        first = update("train.learning_rate=1e-4", "train.seq_length=12", f"data.path={new}")
        assert first.exit_code == 0 and "seq_length 8 -> 12" in first.output, first.output
        job.config.with_name("edited.yaml").write_text(
            job.config.read_text().replace(str(old), str(new))
        )
        kept = "--set", "train.learning_rate=1e-4", "--set", "train.seq_length=12"
        larger = "--set", "train.global_batch_size=11"
        second = call("update", job.run_dir, "--file", tmp_path / "edited.yaml", *kept, *larger)
        assert second.exit_code == 0, second.output
        assert not job.entries("failure") and len(job.entries("plan")) == 3
        kill = "sigkill", "--yes", "--slot", "1.0", "--heal-at-step", 0
        assert not call("inject", job.run_dir, *kill).exit_code
        until(lambda: job.entries("failure") and len(job.entries("plan")) > 3, job.logs)
        job.trains_on(0, 1)
        end(started)
    with launch(["run", *job.words], PACED) as started:
        until(lambda: job.entries("restart") or started.process.poll() is not None, job.logs)
        assert started.process.poll() is None, started.output.read()
        job.trains_on(0, 1)
        end(started)

    saved = list_checkpoints(str(job.run_dir / "checkpoints"))
    assert saved and all(str(new) in str(each.manifest.settings) for each in saved)
    one, two = (entry["step"] for entry in job.entries("update_applied"))
    assert f"starting with step {one}." in first.output
    lower = {"schedule_from_step": 0, "learning_rate": 1e-4}
    stages = [
        {"from_step": one, "path": str(new), "seq_length": 12} | lower,
        {"from_step": two, "global_batch_size": 11},
    ]
    train = SMALL | {"steps": len(job.steps()), "stages": stages}
    settings = [f"train.{name}={json.dumps(value)}" for name, value in train.items()]
    calm = run_job(tmp_path / "calm", (), [*ONE_PIECE, f"data={{path: {old}}}", *settings])
    assert calm.exit_code == 0, calm.output
    check_comparison(job.run_dir, calm.directory, 1e-9)
