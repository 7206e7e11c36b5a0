"""`everstep health check`: what it prints, and how it ends."""

from __future__ import annotations

import json
import stat
import sys
from pathlib import Path

import pytest
from typer.testing import CliRunner

from everstep.elastic.config.store import StoreConfig
from everstep.trainer.burn_in.findings import BurnInOutcome, Finding
from everstep.trainer.burn_in.in_use import why_in_use
from everstep.trainer.cli.main import app
from everstep.trainer.operations import node_checks


def run(*arguments: str) -> tuple[int, dict[str, object]]:
    result = CliRunner().invoke(app, ["health", "check", "--json", *arguments])
    return result.exit_code, json.loads(result.stdout)


@pytest.fixture(autouse=True)
def cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    return tmp_path


def stand_in(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, script: str) -> None:
    """Have `script` take the place of the process that checks."""
    python = tmp_path / "python"
    python.write_text(f"#!/bin/sh\n{script}\n")
    python.chmod(python.stat().st_mode | stat.S_IXUSR)
    monkeypatch.setattr(sys, "executable", str(python))


def test_without_gpus_the_cpu_is_tested(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    code, found = run()
    assert code == found["exit_code"] == 0
    outcomes = {each["check"]: each["outcome"] for each in found["findings"]}  # type: ignore[attr-defined]
    assert outcomes == {
        "products in float32": "well",
        "products in bfloat16": "well",
        "memory": "well",
        "copies between devices": "not tested",
        "sum over all devices": "not tested",
        "GPUs": "not tested",
    }


H100, NVSWITCH, CONSOLE = ("0x10de", "0x030200"), ("0x10de", "0x068000"), ("0x1a03", "0x030000")


@pytest.mark.parametrize(
    ("bus", "visible", "tested", "code", "warning"),
    [
        (
            [H100, H100, NVSWITCH, CONSOLE],
            None,
            "cpu",
            2,
            "torch sees no GPU, but the PCI bus has 2",
        ),
        ([H100], "7", "cpu", 2, "torch sees no GPU"),
        ([H100], "", "cpu", 0, "CUDA_VISIBLE_DEVICES hides all GPUs"),
        ([CONSOLE], None, "cpu", 0, "this host has no NVIDIA GPU"),
        ([H100], None, "cuda:0", 0, ""),
    ],
)
def test_a_check_that_sees_no_gpu_warns_and_fails_if_the_host_has_one(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    bus: list[tuple[str, str]],
    visible: str | None,
    tested: str,
    code: int,
    warning: str,
) -> None:
    for number, (vendor, kind) in enumerate(bus):
        (device := tmp_path / f"pci/0000:0{number}:00.0").mkdir(parents=True)
        (device / "vendor").write_text(f"{vendor}\n")
        (device / "class").write_text(f"{kind}\n")
    monkeypatch.setattr(node_checks, "PCI_DEVICES", tmp_path / "pci")
    passed = {"check": "memory", "device": tested, "outcome": "well", "detail": ""}
    stand_in(tmp_path, monkeypatch, f"echo '{json.dumps(passed)}'")
    result = CliRunner().invoke(app, ["health", "check"], env={"CUDA_VISIBLE_DEVICES": visible})
    assert result.exit_code == code
    assert (f"No GPU was tested, only the CPU: {warning}" in result.stderr) == bool(warning)


def test_a_device_is_compared_with_its_last_passes(cache: Path) -> None:
    def passed(speed: float) -> Finding:
        return Finding("memory", "cuda:0", BurnInOutcome.HEALTHY, "", speed)

    for speed in 100.0, 101.0, 99.0:
        assert node_checks.compare_speeds([passed(speed)]) == [passed(speed)]
    (slow,) = node_checks.compare_speeds([passed(50.0)])
    assert slow.outcome is BurnInOutcome.SLOW
    assert json.loads((cache / "everstep/speeds.json").read_text()) == {
        "cuda:0 memory": [100.0, 101.0, 99.0]
    }


@pytest.mark.parametrize(
    ("outcomes", "code"),
    [
        (["well", "not tested"], 0),
        (["well", "slow", "not tested"], 1),
        (["slow", "wrong", "well"], 2),
        (["not tested"], 3),
        ([], 3),
    ],
)
def test_the_worst_outcome_decides(outcomes: list[str], code: int) -> None:
    found = [Finding("memory", "cuda:0", BurnInOutcome(outcome), "") for outcome in outcomes]
    assert node_checks.exit_code(found) == code


def test_a_device_that_ends_the_checks_is_wrong(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    said = '{"check": "memory", "device": "cuda:0", "outcome": "well", "detail": "", "speed": 1.0}'
    script = f"echo NCCL version 2; echo '{said}'; echo 'CUDA error' >&2; exit 134"
    stand_in(tmp_path, monkeypatch, script)
    code, found = run()
    assert code == 2
    last = found["findings"][-1]  # type: ignore[index]
    assert last["detail"] == "the tests exited with code 134: CUDA error"


def test_a_device_that_keeps_the_checks_waiting_is_wrong(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    stand_in(tmp_path, monkeypatch, "echo '{\"started\": true}'; exec tail -f /dev/null")
    monkeypatch.setitem(node_checks.LIMITS, "quick", 0.01)
    code, found = run()
    assert code == 2
    assert "a device may hang" in found["findings"][-1]["detail"]  # type: ignore[index]


DIAGNOSED = """
{"DCGM Diagnostic": {"test_categories": [{"category": "Hardware", "tests": [
    {"name": "Memory", "results": [{"gpu_id": "0", "status": "Pass"}]},
    {"name": "PCIe", "results": [{"gpu_id": "0", "status": "%s"}]}]}]}}
"""


@pytest.mark.parametrize(
    ("status", "outcome", "detail"), [("Pass", "well", "level 2"), ("Fail", "wrong", "PCIe")]
)
def test_nvidias_diagnostics_count_where_they_are(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, status: str, outcome: str, detail: str
) -> None:
    (tmp_path / "diagnosed").write_text(DIAGNOSED % status)
    program = tmp_path / "dcgmi"
    program.write_text(f'#!/bin/sh\ntest "$*" = "diag -r 2 -j" && cat {tmp_path}/diagnosed\n')
    program.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    found = node_checks.diagnose(2)
    assert (found.outcome, found.detail) == (outcome, detail)


def test_nvidias_diagnostics_are_not_required(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "")
    assert node_checks.diagnose(1).outcome == "not tested"


def test_gpus_in_use_are_named_and_keep_dcgmi_from_running(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    skipped = {"check": "idle", "device": "cuda:0", "outcome": "not tested", "detail": ""}
    passed = {"check": "memory", "device": "cuda:1", "outcome": "well", "detail": ""}
    stand_in(tmp_path, monkeypatch, f"echo '{json.dumps(skipped)}\n{json.dumps(passed)}'")
    result = CliRunner().invoke(app, ["health", "check", "--json", "--diagnostics=3"])
    assert result.exit_code == 3
    assert "GPUs that are in use were left alone: cuda:0." in result.stderr
    assert "dcgmi would load the GPUs in use too" in result.stdout


@pytest.mark.parametrize(
    ("options", "error"), [([], "with srun or torchrun"), (["--long"], "takes no job file")]
)
def test_a_network_check_that_cannot_run_is_refused(options: list[str], error: str) -> None:
    result = CliRunner().invoke(app, ["health", "check", "--network", *options])
    assert result.exit_code == 2
    assert error in result.stderr


@pytest.mark.parametrize(
    ("script", "is_left_alone"), [("exit 15", True), ("echo 4711", True), ("", False)]
)
def test_a_gpu_is_idle_only_if_nvidia_smi_says_so(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, script: str, is_left_alone: bool
) -> None:
    (tmp_path / "nvidia-smi").write_text(f"#!/bin/sh\n{script}\n")
    (tmp_path / "nvidia-smi").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    assert bool(why_in_use("GPU-1")) is is_left_alone


def test_the_store_has_to_answer(monkeypatch: pytest.MonkeyPatch) -> None:
    assert node_checks.check_store(StoreConfig()).outcome == "not tested"
    monkeypatch.setattr(node_checks, "STORE_SECONDS", 0.2)
    nobody = node_checks.check_store(StoreConfig(endpoints=("localhost:1",)))
    assert nobody.outcome == "wrong"
    assert nobody.detail
