"""The job's W&B run through outages, refusals, rollbacks and copies, with the real client."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import wandb

from everstep.trainer.base.interruption import Interruption
from everstep.trainer.features.metrics import loggers as module
from everstep.trainer.features.metrics import wandb_client
from everstep.trainer.features.metrics.logged_steps import Attempt
from everstep.trainer.features.metrics.loggers import Loggers
from everstep.trainer.hooks import hooks
from tests.support.wandb_server import Run, Server, wandb_server

MEGATRON_21 = {"id": "a-b", "name": "a/b", "resume": "allow", "config": {"wandb_run_id": None}}


@pytest.fixture(autouse=True)
def server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    monkeypatch.setattr(module, "LEAVING_SECONDS", 600.0)
    monkeypatch.setattr(module, "PATIENCE_SECONDS", 600.0)
    monkeypatch.setattr(wandb_client, "PAUSE_SECONDS", 0.1)
    # `hooks.replace` would import Megatron.
    monkeypatch.setattr(hooks, "replace", monkeypatch.setattr)
    monkeypatch.chdir(tmp_path)
    with wandb_server() as server:
        for name, value in server.variables(tmp_path).items():
            monkeypatch.setenv(name, value)
        wandb.teardown()
        yield server


@pytest.fixture
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "RESUME_SECONDS", 3.0)
    monkeypatch.setattr(module, "RETRY_SECONDS", 3.0)


@contextmanager
def plan(
    first: int, last: int, loss: float, *, folder: str = "run", back: int = 0, **arguments: Any
) -> Iterator[Interruption]:
    """A last rank that logs the iterations after `first`. The job went back in the plan `back`."""
    interruption, init = Interruption(), wandb.init
    loggers = Loggers(Path(folder), interruption, lambda: Attempt(back, back, "", first))
    loggers.follow_wandb(wandb)
    try:
        wandb.init(project="tests", **arguments)
        loggers.begin(first)
        for iteration in range(first + 1, last + 1):
            wandb.log({"loss": loss}, iteration)
            loggers.mark(iteration)
            loggers.once_written(list)  # type: ignore[arg-type]
        yield interruption
        wandb.finish()
    finally:
        wandb.init = init
        loggers.plan_ends()


def train(first: int, last: int, loss: float, **arguments: Any) -> None:
    with plan(first, last, loss, **arguments):
        pass


def end_outage(server: Server) -> None:
    """Return once the job has opened its run."""
    with server.changed:
        for run in server.runs.values():
            run.config = ""
        server.outage = 0
        assert server.changed.wait_for(lambda: any(it.config for it in server.runs.values()), 120)


@pytest.mark.usefixtures("impatient")
def test_a_run_catches_up_after_an_outage_without_the_interrupted_step(server: Server) -> None:
    train(0, 2, 1.0)
    server.outage = 502
    train(2, 3, 2.0)
    with plan(3, 6, 3.0) as interruption:
        assert wandb.run and wandb.run.offline
        end_outage(server)
        interruption.set()
    assert server.curves("loss") == [[(1, 1), (2, 1), (3, 2), (4, 3), (5, 3)]]


def test_a_process_leaves_its_plan_in_an_outage_and_then_sends_the_lost_rows(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "LEAVING_SECONDS", 1.0)
    monkeypatch.setattr(module, "KILLED_SECONDS", 60.0)
    loggers, init = Loggers(Path("run")), wandb.init
    loggers.follow_wandb(wandb)
    wandb.init(project="tests")
    loggers.begin(0)
    server.outage = 503
    wandb.log({"loss": 1.0}, 1)
    loggers.mark(1)
    loggers.plan_ends()
    wandb.init, server.outage = init, 0
    train(1, 2, 2.0)
    assert server.curves("loss") == [[(1, 1), (2, 2)]]


def test_a_first_start_with_a_revoked_key_trains_and_logs_once_it_is_valid(server: Server) -> None:
    server.outage = 401
    with plan(0, 2, 1.0, config={"layers": 7}):
        end_outage(server)
    assert server.curves("loss") == [[(1, 1), (2, 1)]]
    assert json.loads(next(iter(server.runs.values())).config)["layers"]["value"] == 7


def test_a_client_that_cannot_write_its_files_does_not_stop_training(tmp_path: Path) -> None:
    (tmp_path / "wandb").touch()
    with plan(0, 2, 1.0):
        assert wandb.run and wandb.run.disabled


def test_an_artifact_that_wandb_rejects_does_not_fail_the_save(
    server: Server, capsys: pytest.CaptureFixture[str]
) -> None:
    with plan(0, 1, 1.0):
        server.outage = 403
        assert wandb.run
        wandb.run.log_artifact(wandb.Artifact("saved", "model"))
        server.outage = 0
    assert "Cannot log an artifact" in capsys.readouterr().err


@pytest.mark.usefixtures("impatient")
@pytest.mark.parametrize("how", ["deleted", "another user's"])
def test_a_refused_run_gets_one_successor(server: Server, how: str) -> None:
    train(0, 2, 1.0, **MEGATRON_21)
    server.delete("a-b")
    if how != "deleted":
        server.refusals["a-b"] = 403, "permission denied"
    train(2, 3, 2.0, **MEGATRON_21)
    train(3, 4, 3.0, **MEGATRON_21)
    assert server.curves("loss") == [[(3, 2), (4, 3)]]


@pytest.mark.parametrize("chosen_by", ["nobody", "flag", "variable"])
def test_going_back_leaves_megatrons_id_but_not_the_users(
    server: Server, monkeypatch: pytest.MonkeyPatch, chosen_by: str
) -> None:
    arguments: dict[str, Any] = dict(MEGATRON_21)
    if chosen_by == "flag":
        arguments["config"] = {"wandb_run_id": "a-b"}
    if chosen_by == "variable":
        monkeypatch.setenv("WANDB_RUN_ID", "a-b")
        arguments = {}
    train(0, 2, 1.0, **arguments)
    train(1, 3, 2.0, back=2, **arguments)
    if chosen_by == "nobody":
        assert server.curves("loss") == [[(1, 1), (2, 1)], [(2, 2), (3, 2)]]
        assert {run.group for run in server.runs.values()} == {"a-b"}
    else:
        assert server.curves("loss") == [[(1, 1), (2, 1), (3, 2)]]
    assert next(iter(server.runs)) == "a-b"


def test_a_fork_happens_once_and_is_then_continued(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("WANDB_FORK_FROM", "parent?_step=4")
    train(4, 5, 1.0)
    train(5, 6, 2.0)
    assert server.curves("loss") == [[(5, 1), (6, 2)]]


@pytest.mark.usefixtures("impatient")
def test_a_rewind_happens_once_even_if_an_outage_delays_it(server: Server) -> None:
    train(0, 3, 1.0)
    (run_id,) = server.runs
    rewind = wandb.Settings(resume_from=f"{run_id}?_step=1")
    server.outage = 500
    with plan(1, 2, 2.0, back=2, settings=rewind):
        end_outage(server)
    train(2, 3, 3.0, back=2, settings=rewind)
    assert server.curves("loss") == [[(1, 1), (2, 2), (3, 3)]] and server.rewinds == 1


def test_a_copy_gets_its_own_run_and_a_moved_experiment_keeps_its(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("WANDB_RUN_GROUP", "ablations")
    train(0, 1, 1.0, **MEGATRON_21)
    shutil.copytree("run", "copy")
    train(1, 2, 2.0, folder="copy", **MEGATRON_21)
    shutil.copytree("copy", "moved")
    shutil.rmtree("copy")
    train(2, 3, 3.0, folder="moved", **MEGATRON_21)
    assert server.curves("loss") == [[(1, 1)], [(2, 2), (3, 3)]]
    assert {run.group for run in server.runs.values()} == {"ablations"}


@pytest.mark.parametrize("run_id", ["0badcafe", "0badcafe-3", "a-b"])
def test_a_run_directory_of_0_9_0_keeps_its_run(server: Server, run_id: str) -> None:
    server.runs[run_id] = Run(rows=[{"_step": 1, "loss": 1.0}])
    (folder := Path("run")).mkdir()
    (folder / "000003.jsonl").write_text('{"begins": 0}\n[2, 0, [[2, {"loss": 1.0}]]]\n')
    if run_id != "a-b":
        (folder / "wandb-run-id").write_text("0badcafe")
    if run_id == "0badcafe-3":
        stored = '{"id": "0badcafe-3", "group": "0badcafe", "first_step": 1}'
        (folder / "wandb-run.json").write_text(stored)
    train(2, 3, 2.0, **(MEGATRON_21 if run_id == "a-b" else {}))
    assert server.curves("loss") == [[(1, 1), (2, 1), (3, 2)]]
