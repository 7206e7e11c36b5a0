"""The curves of a run, as TensorBoard reads them and as Weights & Biases stores them."""

from __future__ import annotations

import json
import threading
from pathlib import Path
from typing import Any

import pytest
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from everstep.elastic.metrics.curves import CurveLog


def write(run_dir: Path, name: str, *lines: dict[str, Any]) -> None:
    with (run_dir / name).open("a") as file:
        file.writelines(json.dumps(line) + "\n" for line in lines)


def line(step: int, loss: float, valid_loss: float | None = None) -> dict[str, Any]:
    return {
        "step": step,
        "generation": 1,
        "loss": loss,
        "grad_norm": None,
        "tokens": 512,
        "valid_loss": valid_loss,
        "seconds": 0.5,
        "data_seconds": 0.25,
        "at": 1000.0 + step,
    }


def curves(run_dir: Path) -> dict[str, list[tuple[int, float]]]:
    found = EventAccumulator(str(run_dir / "tensorboard"))
    found.Reload()
    tags = found.Tags()["scalars"]
    return {tag: [(each.step, each.value) for each in found.Scalars(tag)] for tag in tags}


def run_curves(run_dir: Path, *lines: dict[str, Any], leads: bool = True) -> None:
    """Another process of the run, which sees these steps."""
    log = CurveLog("tensorboard", run_dir, lambda: leads, flops_per_token=1e6, peak_flops=4e9)
    write(run_dir, "steps.jsonl", *lines)
    log.start()
    log.finish()


def test_a_successor_goes_on_with_the_curves(tmp_path: Path) -> None:
    write(tmp_path, "journal.jsonl", {"at": 999.0, "event": "plan", "generation": 1})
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
    assert "training/grad_norm" not in found


def test_steps_that_are_taken_again_replace_the_curve(tmp_path: Path) -> None:
    write(tmp_path, "journal.jsonl", {"at": 999.0, "event": "plan", "generation": 1})
    log = CurveLog("tensorboard", tmp_path, lambda: True, flops_per_token=1e6, peak_flops=None)
    write(tmp_path, "steps.jsonl", *(line(step, 4.0) for step in range(4)))
    write(tmp_path, "journal.jsonl", {"at": 1004.0, "event": "taken_back", "step": 2})
    log.start()
    log.finish()
    write(tmp_path, "steps.jsonl")
    run_curves(tmp_path, line(4, 3.0))
    assert [step for step, _ in curves(tmp_path)["training/loss"]] == [0, 1, 4]


def test_a_file_is_begun_whenever_the_lead_is_taken(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("everstep.elastic.metrics.curves.READ_SECONDS", 0.01)
    turns, files, done = [False, False, True, True, False, True, False], [], threading.Event()

    def leads() -> bool:
        if not turns:
            done.set()
            return False
        files.append(len(list(tmp_path.glob("tensorboard/*"))))
        return turns.pop(0)

    log = CurveLog("tensorboard", tmp_path, leads, 1e6, None)
    log.start()
    assert done.wait(60)
    log.finish()
    assert files == [0, 0, 0, 1, 1, 1, 2]


def test_curves_for_wandb_are_written_offline(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("WANDB_MODE", "offline")
    monkeypatch.setenv("WANDB_ERROR_REPORTING", "false")
    for name in ("CACHE", "CONFIG", "DATA"):
        monkeypatch.setenv(f"WANDB_{name}_DIR", str(tmp_path / name))
    log = CurveLog("wandb", tmp_path, lambda: True, 1e6, None)
    write(tmp_path, "steps.jsonl", line(0, 4.125, valid_loss=5.375), line(1, 3.625))
    log.start()
    log.finish()
    log.join(120)
    (file,) = tmp_path.glob("wandb/offline-run-*/*.wandb")
    for expected in (b"training/valid_loss", b"speed/tokens_per_second", b"5.375", b"3.625"):
        assert expected in file.read_bytes()
