"""TensorBoard and W&B through restarts: with TensorBoard's own writer, and a mock of W&B."""

from __future__ import annotations

import threading
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch.utils.tensorboard import SummaryWriter

from everstep.elastic.protocol.messages import StepDone, StepMetrics
from everstep.elastic.run_files.rollbacks import roll_back
from everstep.ntp.layout.ranges import Range
from everstep.trainer.base.interruption import Interruption
from everstep.trainer.features.metrics import loggers as module
from everstep.trainer.features.metrics.logged_steps import Attempt, LoggedSteps
from everstep.trainer.features.metrics.loggers import Loggers, attempt_of
from tests.support.curves import curve


class Service:
    """A mock of the W&B service. A run that is resumed begins after its last step."""

    def __init__(self) -> None:
        self.runs: dict[str, dict[int, dict[str, Any]]] = {}
        self.groups: set[str | None] = set()

    def client(self) -> Any:
        """The module `wandb` of one process. It uploads only when it is told to."""
        wandb = SimpleNamespace()

        def init(
            id: str | None = None, resume: str | None = None, group: str | None = None, **_: Any
        ) -> Any:
            assert id and resume == "allow"
            self.groups.add(group)
            stored = self.runs.setdefault(id, {})
            rows: dict[int, dict[str, Any]] = {}
            first = max(stored, default=-1) + 1

            def log(data: dict[str, Any], step: int | None = None) -> None:
                assert step is not None and step >= max(rows, default=first), "W&B would drop it"
                rows.setdefault(step, {}).update(data)

            wandb.log = log
            wandb.upload = lambda last: stored.update({n: rows[n] for n in rows if n <= last})
            settings = SimpleNamespace(mode="online")
            wandb.teardown, finish = list, lambda: stored.update(rows)
            return SimpleNamespace(
                id=id,
                log_artifact=log,
                log=log,
                finish=finish,
                step=first,
                offline=False,
                settings=settings,
            )

        wandb.init = init
        return wandb


def train(
    folder: Path,
    service: Service,
    first: int,
    last: int,
    loss: float,
    attempt: Attempt | None = None,
    curves: str = "curves",
) -> Any:
    """A last rank that loads iteration `first`, and is killed after `last`."""
    loggers, wandb = (
        Loggers(folder / "record", None, lambda: attempt or Attempt()),
        service.client(),
    )
    writer = SummaryWriter(str(folder / curves), max_queue=1000)
    loggers.follow_tensorboard(writer)
    loggers.follow_wandb(wandb)
    wandb.init()
    loggers.begin(first)
    for iteration in range(first + 1, last + 1):
        writer.add_scalar("loss", loss, iteration)
        writer.add_scalar("loss vs samples", loss, 1000 * iteration)
        wandb.log({"loss": torch.tensor(loss)}, iteration)
        wandb.log({"lr": 0.5}, iteration)
        loggers.mark(iteration)
        loggers.once_written(list)  # type: ignore[arg-type]
    # Of the iteration in which it dies.
    writer.add_scalar("loss", -1.0, last + 1)
    writer.close()
    return wandb


@pytest.fixture(autouse=True)
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "PATIENCE_SECONDS", 600.0)


def test_each_iteration_is_there_once_after_recoveries_from_any_state(tmp_path: Path) -> None:
    service = Service()
    train(tmp_path, service, 50, 55, 1.0).upload(51)
    train(tmp_path, service, 54, 54, 2.0)
    train(tmp_path, service, 54, 57, 3.0)
    train(tmp_path, service, 56, 58, 4.0)
    # Back to a checkpoint from the first process.
    train(tmp_path, service, 53, 55, 5.0).upload(52)
    last = train(tmp_path, service, 55, 56, 6.0)
    last.upload(56)
    expected = [(51, 1.0), (52, 1.0), (53, 1.0), (54, 5.0), (55, 5.0), (56, 6.0)]
    assert curve(tmp_path, "loss") == [*expected, (57, -1.0)]
    assert curve(tmp_path, "loss vs samples") == [(1000 * n, loss) for n, loss in expected]
    (run,) = service.runs.values()
    assert run == {n: {"loss": loss, "lr": 0.5} for n, loss in expected}


def planned(save: Path, generation: int, *arguments: str, at: int = 0, **fields: Any) -> Attempt:
    """The attempt of a plan, which by default loads from disk and abandons nothing."""
    assignment: Any = SimpleNamespace(
        plan=SimpleNamespace(generation=generation, resume_step=at),
        megatron=SimpleNamespace(**{"abandoned": 0, "holders": (), "rollbacks": ()} | fields),
        config=SimpleNamespace(
            checkpoint=SimpleNamespace(is_on=True, location=str(save)),
            script=SimpleNamespace(arguments=arguments),
        ),
    )
    return attempt_of(assignment)


@pytest.mark.parametrize("how", ["in the plan", "while stopped", "other seed", "other folder"])
def test_going_back_keeps_the_earlier_curves_through_later_recoveries(
    tmp_path: Path, how: str
) -> None:
    train(tmp_path, Service(), 0, 4, 1.0, planned(tmp_path, 1))
    train(tmp_path, Service(), 4, 6, 1.0, planned(tmp_path, 2))
    earlier = {path: path.read_bytes() for path in (tmp_path / "curves").iterdir()}
    if how == "while stopped":
        roll_back(str(tmp_path), Range(2, 7), (), 3)
        roll_back(str(tmp_path), None, (), 3)
    flags = ["--seed=2"] if how == "other seed" else []
    curves = "new/curves" if how == "other folder" else "curves"
    back = planned(tmp_path, 3, *flags, abandoned=7 if how == "in the plan" else 0)
    train(tmp_path, Service(), 2, 3, 2.0, back, curves)
    train(tmp_path, Service(), 2, 4, 3.0, planned(tmp_path, 4, *flags, holders=(0,)), curves)
    train(tmp_path, Service(), 3, 4, 4.0, planned(tmp_path, 5, *flags), curves)
    assert {path: path.read_bytes() for path in earlier} == earlier
    points = curve((tmp_path / curves).parent, "loss vs samples")
    assert [point for point in points if point[1] > 1] == [(3000, 3.0), (4000, 4.0)]


def losses_by_run(service: Service) -> list[dict[int, float]]:
    return [{n: row["loss"] for n, row in run.items()} for run in service.runs.values()]


@pytest.mark.parametrize("how", ["in the plan", "while stopped", "other seed"])
def test_going_back_starts_one_wandb_run_that_later_starts_continue(
    tmp_path: Path, how: str
) -> None:
    service = Service()
    train(tmp_path, service, 0, 4, 1.0, planned(tmp_path, 1)).upload(4)
    flags = ["--seed=2"] if how == "other seed" else []
    abandoned = 5 if how == "in the plan" else 0
    if how == "while stopped":
        roll_back(str(tmp_path), Range(2, 5), (), 2)
    back = [planned(tmp_path, n, *flags, at=2, abandoned=abandoned) for n in (2, 3, 4)]
    # One start fails while it loads, and one in its first iteration.
    Loggers(tmp_path / "record", None, lambda: back[0]).follow_wandb(wandb := service.client())
    wandb.init()
    train(tmp_path, service, 2, 2, 0.0, back[1])
    train(tmp_path, service, 2, 4, 2.0, back[2])
    train(tmp_path, service, 3, 5, 3.0, planned(tmp_path, 5, *flags, at=3, holders=(0,)))
    train(tmp_path, service, 4, 5, 4.0, planned(tmp_path, 6, *flags, at=4)).upload(5)
    train(tmp_path, service, 2, 3, 5.0, planned(tmp_path, 7, *flags, at=2, abandoned=6)).upload(3)
    assert losses_by_run(service) == [{1: 1, 2: 1, 3: 1, 4: 1}, {3: 2, 4: 3, 5: 4}, {3: 5}]
    assert service.groups == {next(iter(service.runs))}


def test_a_skipped_batch_and_new_flags_keep_the_wandb_run(tmp_path: Path) -> None:
    service = Service()
    skip = SimpleNamespace(generation=1, only_skips=True)
    train(tmp_path, service, 0, 2, 1.0, planned(tmp_path, 1))
    roll_back(str(tmp_path), Range(1, 3), (), 2)
    train(tmp_path, service, 1, 3, 2.0, planned(tmp_path, 2, at=1, abandoned=3, rollbacks=[skip]))
    train(tmp_path, service, 2, 3, 3.0, planned(tmp_path, 3, at=2))
    train(tmp_path, service, 3, 4, 4.0, planned(tmp_path, 4, "--lr=1", at=3, abandoned=4)).upload(4)
    assert losses_by_run(service) == [{1: 1, 2: 2, 3: 3, 4: 4}]


def test_an_offline_wandb_run_replaces_only_those_of_its_own_attempt_and_id(tmp_path: Path) -> None:
    for generation, path in enumerate(["diverged/run-a", "original/run-b", "killed/run-a"], 1):
        LoggedSteps(tmp_path).note(offline_file=f"{path}.wandb", begins=0, generation=generation)
    assert LoggedSteps(tmp_path).offline_files(Attempt(4, 2), "a") == [Path("killed/run-a.wandb")]


def test_skipping_one_batch_logs_no_iteration_twice(tmp_path: Path) -> None:
    train(tmp_path, Service(), 0, 2, 1.0, planned(tmp_path, 1))
    skip = SimpleNamespace(generation=1, only_skips=True)
    train(tmp_path, Service(), 1, 2, 2.0, planned(tmp_path, 2, abandoned=3, rollbacks=[skip]))
    assert curve(tmp_path, "loss vs samples") == [(1000, 1.0), (2000, 2.0)]


def test_wandb_is_not_sent_a_redone_step_that_it_has(tmp_path: Path) -> None:
    service = Service()
    train(tmp_path, service, 0, 3, 1.0).upload(3)
    train(tmp_path, service, 1, 4, 2.0).upload(4)
    (run,) = service.runs.values()
    assert {n: row["loss"] for n, row in run.items()} == {1: 1.0, 2: 1.0, 3: 1.0, 4: 2.0}


def test_events_stay_if_the_record_ends_before_the_loaded_iteration(tmp_path: Path) -> None:
    train(tmp_path, Service(), 0, 3, 1.0)
    (record,) = (tmp_path / "record").glob("*.jsonl")
    record.write_bytes(b"".join(record.read_bytes().splitlines(keepends=True)[:-1]))
    train(tmp_path, Service(), 3, 3, 2.0)
    assert [n for n, _ in curve(tmp_path, "loss vs samples")] == [1000, 2000, 3000]


def test_a_record_that_cannot_be_written_warns_once(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "record").touch()
    loggers, writer = Loggers(tmp_path / "record"), SummaryWriter(str(tmp_path / "curves"))
    loggers.follow_tensorboard(writer)
    loggers.begin(0)
    writer.add_scalar("loss", 1.0, 1)
    loggers.mark(1)
    loggers.close()
    assert curve(tmp_path, "loss") == [(1, 1.0)]
    assert capsys.readouterr().err.count("WARNING") == 1
    writer.close()


def test_snapshots_go_on_while_the_disk_hangs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    loggers, wandb = Loggers(tmp_path), Service().client()
    loggers.follow_wandb(wandb)
    wandb.init()
    loggers.begin(0)
    answers, finalized = threading.Event(), list[int]()
    monkeypatch.setattr(LoggedSteps, "add", lambda *_: answers.wait())
    for iteration, patience in ((1, 0.0), (2, 600.0)):
        monkeypatch.setattr(module, "PATIENCE_SECONDS", patience)
        loggers.mark(iteration)
        loggers.once_written(lambda: finalized.append(1))  # type: ignore[arg-type]
    answers.set()
    assert finalized == [1, 1]


def test_speed_is_the_mean_over_megatrons_interval_without_its_saves(tmp_path: Path) -> None:
    loggers, writer = Loggers(tmp_path / "record"), SummaryWriter(str(tmp_path / "curves"))
    loggers.follow_tensorboard(writer)
    loggers.begin(0)
    step_metrics = StepMetrics(1.0, 1.0, 800, "", flops=4e12, gpus=2)
    for step, (at, saving) in enumerate([(11.0, 0.0), (14.0, 0.0), (20.0, 5.0), (21.0, 0.0)]):
        more = {"save_seconds": saving, "peak_memory_bytes": 20}
        done = StepDone(1, None, 0, step, step_metrics, None, None, at - 1, 1.0, at, **more)
        loggers.add_speed(done, interval=2, peak_of_others=10 * step)
    writer.close()
    assert curve(tmp_path, "speed/tokens_per_second_per_gpu") == [(2, 200.0), (4, 400.0)]
    assert curve(tmp_path, "speed/tflops_per_gpu") == [(2, 1.0), (4, 2.0)]
    assert curve(tmp_path, "speed/peak_memory_bytes") == [(2, 20.0), (4, 30.0)]


def test_the_step_in_which_a_rank_is_interrupted_never_reaches_wandb(tmp_path: Path) -> None:
    service, threads = Service(), set(threading.enumerate())
    for first, losses in (0, [1.0, 2.0, -99.0]), (2, [3.0, 4.0]):
        loggers = Loggers(tmp_path / "record", interruption := Interruption())
        loggers.follow_tensorboard(writer := SummaryWriter(str(tmp_path / "curves")))
        loggers.follow_wandb(wandb := service.client())
        run = wandb.init()
        loggers.begin(first)
        for iteration, loss in enumerate(losses, first + 1):
            writer.add_scalar("loss", loss, iteration)
            wandb.log({"loss": loss}, iteration)
            loggers.mark(iteration)
        if not first:
            interruption.set()
        run.finish()
        loggers.plan_ends()
    assert [*service.runs.values()] == [{n: {"loss": n} for n in range(1, 5)}]
    assert curve(tmp_path, "loss") == [(n, n) for n in range(1, 5)]
    assert set(threading.enumerate()) <= threads
