"""A run's scalar logs, as TensorBoard reads them and as Weights & Biases stores them."""

from __future__ import annotations

import json
import resource
import shutil
import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock

import pytest
from journals import complete
from tensorboard.backend.event_processing.plugin_event_accumulator import EventAccumulator
from tensorboard.util.tensor_util import make_ndarray

from everstep.elastic.metrics.scalar_log import ScalarLog
from everstep.elastic.metrics.scalar_writers import WRITERS

PLAN = {"at": 999.0, "event": "plan", "generation": 1}


def write(run_dir: Path, name: str, *lines: dict[str, Any]) -> None:
    with (run_dir / name).open("a") as file:
        file.writelines(json.dumps(complete(line)) + "\n" for line in lines)


def line(step: int, loss: float, valid_loss: float | None = None) -> dict[str, Any]:
    return {
        "step": step,
        "generation": 1,
        "loss": loss,
        "grad_norm": None,
        "tokens": 512,
        "flops": 512e6,
        "gpus": 4,
        "peak_flops": 1e9,
        "peak_memory_bytes": 4096,
        "valid_loss": valid_loss,
        "seconds": 0.5,
        "data_seconds": 0.25,
        "at": 1000.0 + step,
    }


def reader_of(run_dir: Path) -> EventAccumulator:
    """The reader of TensorBoard's server, which ignores the first SessionLog.START of a run."""
    return EventAccumulator(str(run_dir / "tensorboard"))


def curves(
    run_dir: Path, reader: EventAccumulator | None = None
) -> dict[str, list[tuple[int, float]]]:
    found = (reader or reader_of(run_dir)).Reload()
    return {
        tag: [(each.step, make_ndarray(each.tensor_proto).item()) for each in found.Tensors(tag)]
        for tag in found.Tags()["tensors"]
    }


def leader(run_dir: Path, tool: str = "tensorboard") -> ScalarLog:
    write(run_dir, "journal.jsonl", PLAN)
    return ScalarLog(tool, run_dir, lambda: True)


def roll_back(run_dir: Path, step: int, *repeated: dict[str, Any]) -> None:
    """Write what a leader writes when the job repeats the steps from `step` on."""
    steps = run_dir / "steps.jsonl"
    lines = [json.loads(each) for each in steps.read_text().splitlines()]
    at, generation = lines[-1]["at"] + 0.5, lines[-1]["generation"] + 1
    about = {"at": at, "generation": generation}
    write(run_dir, "journal.jsonl", PLAN | about, {"event": "taken_back", "step": step} | about)
    steps.unlink()
    write(run_dir, "steps.jsonl", *(each for each in lines if each["step"] < step))
    write(run_dir, "steps.jsonl", *(each | about | {"at": at + 1} for each in repeated))


@contextmanager
def files_limited_to(size: int) -> Iterator[None]:
    """A write beyond `size` is cut short and then fails, as on a full disk."""
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    handler = signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
    resource.setrlimit(resource.RLIMIT_FSIZE, (size, limits[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
        signal.signal(signal.SIGXFSZ, handler)


@pytest.fixture
def wandb(monkeypatch: pytest.MonkeyPatch) -> MagicMock:
    monkeypatch.delenv("WANDB_RUN_GROUP", raising=False)
    monkeypatch.setitem(sys.modules, "wandb", mock := MagicMock())
    return mock


def run_curves(run_dir: Path, *lines: dict[str, Any], leads: bool = True) -> None:
    """Another process of the run, which sees these steps."""
    log = ScalarLog("tensorboard", run_dir, lambda: leads)
    write(run_dir, "steps.jsonl", *lines)
    log.start()
    log.finish()


def test_a_successor_goes_on_with_the_curves(tmp_path: Path) -> None:
    write(tmp_path, "journal.jsonl", PLAN)
    run_curves(tmp_path, line(0, 4.0, valid_loss=5.0), line(1, 3.5))
    saved = {"at": 1001.5, "event": "checkpoint", "step": 1, "tier": "shared"}
    write(tmp_path, "journal.jsonl", saved | {"seconds": 2.0, "stall_seconds": 0.125})
    run_curves(tmp_path, line(2, 3.0), leads=False)
    run_curves(tmp_path, line(3, 2.5))
    found = curves(tmp_path)
    assert found["training/loss"] == [(0, 4.0), (1, 3.5), (3, 2.5)]
    assert found["training/valid_loss"] == [(0, 5.0)]
    assert found["speed/tokens_per_second"] == [(0, 1024.0), (1, 1024.0), (3, 1024.0)]
    assert found["speed/model_flops_utilization"][0][1] == pytest.approx(1024e6 / 4e9)
    assert found["speed/tokens_per_second_per_gpu"][0] == (0, 256.0)
    assert found["speed/tflops_per_gpu"][0][1] == pytest.approx(256e6 / 1e12)
    assert found["speed/peak_memory_bytes"][0] == (0, 4096.0)
    assert "training/grad_norm" not in found


def test_utilization_follows_the_flops_of_a_stage(tmp_path: Path) -> None:
    write(tmp_path, "journal.jsonl", PLAN)
    step = line(0, 4.0) | {"stage": 1, "flops": 1e9}
    run_curves(tmp_path, step)
    ((_, utilization),) = curves(tmp_path)["speed/model_flops_utilization"]
    assert utilization == pytest.approx(1e9 / step["seconds"] / 4e9)


def test_each_step_appears_once_after_every_rollback(tmp_path: Path) -> None:
    log = leader(tmp_path)
    write(tmp_path, "steps.jsonl", *(line(step, 4.0) for step in range(4)))
    log.poll(0.0)
    roll_back(tmp_path, 2, line(2, 3.0), line(3, 3.0))
    log.poll(2.0)
    assert curves(tmp_path)["training/loss"] == [(0, 4.0), (1, 4.0), (2, 3.0), (3, 3.0)]
    roll_back(tmp_path, 1)
    log.poll(4.0)
    assert curves(tmp_path)["training/loss"] == [(0, 4.0)]


def test_a_rollback_that_the_previous_leader_did_not_log_is_made_up_for(tmp_path: Path) -> None:
    write(tmp_path, "journal.jsonl", PLAN)
    run_curves(tmp_path, *(line(step, 4.0) for step in range(4)))
    roll_back(tmp_path, 2)
    # The successor's clock is behind, and its file must still be read last.
    run_curves(tmp_path, line(2, 3.0) | {"at": 900.0, "generation": 2})
    assert curves(tmp_path)["training/loss"] == [(0, 4.0), (1, 4.0), (2, 3.0)]


def test_a_file_is_begun_whenever_the_lead_is_taken(tmp_path: Path) -> None:
    turns, files = [False, True, True, False, True], []
    log = ScalarLog("tensorboard", tmp_path, lambda: turns[len(files)])
    for step in range(len(turns)):
        write(tmp_path, "steps.jsonl", line(step, 4.0))
        log.poll(2.0 * step)
        files.append(len(list(tmp_path.glob("tensorboard/*"))))
    assert files == [0, 1, 1, 1, 2]


def test_no_step_is_lost_or_doubled_when_the_disk_was_full(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    log, watching = leader(tmp_path), reader_of(tmp_path)
    write(tmp_path, "steps.jsonl", line(0, 4.0))
    log.poll(0.0)
    (file,) = tmp_path.glob("tensorboard/*")
    write(tmp_path, "steps.jsonl", *(line(step, 4.0) for step in range(1, 4)))
    with files_limited_to(torn := file.stat().st_size + 30):
        log.poll(2.0)
        log.poll(100.0)
    assert file.stat().st_size == torn
    assert curves(tmp_path, watching)["training/loss"] == [(0, 4.0)]
    roll_back(tmp_path, 2, *(line(step, 3.0) for step in range(2, 5)))
    log.poll(200.0)
    expected = [(0, 4.0), (1, 4.0), (2, 3.0), (3, 3.0), (4, 3.0)]
    assert curves(tmp_path)["training/loss"] == expected
    assert curves(tmp_path, watching)["training/loss"] == expected
    failed, works = (each for each in caplog.messages if each.startswith("train.tensorboard"))
    assert "Logging failed (OSError: [Errno 27] File too large)" in failed
    assert "Logging works again" in works


def test_logging_continues_when_its_folder_was_removed(tmp_path: Path) -> None:
    log = leader(tmp_path)
    write(tmp_path, "steps.jsonl", line(0, 4.0))
    log.poll(0.0)
    shutil.rmtree(tmp_path / "tensorboard")
    write(tmp_path, "steps.jsonl", line(1, 3.0, valid_loss="damaged"))
    log.poll(2.0)
    assert curves(tmp_path)["training/loss"] == [(1, 3.0)]


def test_retries_back_off_and_the_backlog_stays_in_the_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    attempts: dict[int, int] = {}
    written: list[int] = []

    def write_points(points: Any) -> None:
        if now < 400:
            attempts[now] = len(points)
            raise ConnectionError
        written.extend(point.step for point in points)
        points.clear()

    monkeypatch.setitem(WRITERS, "wandb", lambda *_: MagicMock(write=write_points))
    log = leader(tmp_path, "wandb")
    for now in range(0, 500, 2):
        write(tmp_path, "steps.jsonl", *(line(5 * now + n, 4.0) for n in range(10)))
        log.poll(now)
    assert attempts == dict.fromkeys([0, 2, 6, 14, 30, 62, 126, 246, 366], 10)
    assert written == list(range(2500))


def test_the_end_of_a_job_names_the_first_step_that_was_not_logged(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "tensorboard").touch()
    run_curves(tmp_path, line(7, 4.0), line(8, 4.0))
    assert "The steps from 7 on were not logged" in caplog.messages[-1]


def test_wandb_is_started_again_after_errors(tmp_path: Path, wandb: MagicMock) -> None:
    first, second = MagicMock(), MagicMock()
    first.log.side_effect = [None, BrokenPipeError()]
    first.finish.side_effect = BrokenPipeError()
    wandb.init.side_effect = [TimeoutError(), first, second]
    log = leader(tmp_path, "wandb")
    write(tmp_path, "steps.jsonl", *(line(step, 4.0) for step in range(3)))
    for now in (0.0, 100.0, 200.0):
        log.poll(now)
    assert [call.args[0]["step"] for call in second.log.call_args_list] == [1, 2]
    assert wandb.teardown.call_count == 2


def test_jobs_have_wandb_groups_of_their_own_unless_the_user_names_one(
    tmp_path: Path, wandb: MagicMock, monkeypatch: pytest.MonkeyPatch
) -> None:
    def group(folder: str) -> str:
        (run_dir := tmp_path / folder).mkdir(parents=True, exist_ok=True)
        write(run_dir, "journal.jsonl", {"at": 998.0, "event": "start", "job": "pretrain-gpt"})
        log = leader(run_dir, "wandb")
        write(run_dir, "steps.jsonl", line(wandb.init.call_count, 4.0))
        log.poll(0.0)
        return str(wandb.init.call_args.kwargs["group"])

    assert group("runs/mine") == "mine"
    assert group("a/saved/run").startswith("pretrain-gpt-saved-")
    assert group("a/saved/run") == group("a/saved/run") != group("b/saved/run")
    monkeypatch.setenv("WANDB_RUN_GROUP", "ablations")
    assert group("runs/mine") == group("a/saved/run") == "ablations"


def test_curves_for_wandb_are_written_offline(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("WANDB_MODE", "offline")
    monkeypatch.setenv("WANDB_ERROR_REPORTING", "false")
    for name in ("CACHE", "CONFIG", "DATA"):
        monkeypatch.setenv(f"WANDB_{name}_DIR", str(tmp_path / name))
    log = ScalarLog("wandb", tmp_path, lambda: True)
    write(tmp_path, "steps.jsonl", line(0, 4.125, valid_loss=5.375), line(1, 3.625))
    log.start()
    log.finish()
    log.join(120)
    (file,) = tmp_path.glob("wandb/offline-run-*/*.wandb")
    for expected in (b"training/valid_loss", b"speed/tokens_per_second", b"5.375", b"3.625"):
        assert expected in file.read_bytes()
