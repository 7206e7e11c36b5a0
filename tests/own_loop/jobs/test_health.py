"""Hardware trouble in real jobs, from what the probes of a node say to the plan that follows."""

from __future__ import annotations

import socket
from pathlib import Path
from typing import Any

import pytest

from tests.support.launcher import Run, run_job

SMALL = (
    "train.steps=16",
    "model.hidden_size=32",
    "model.ffn_hidden_size=44",
    "train.seq_length=16",
)


def at(replica: int, slot: int, kind: str = "xid", step: int = 5, **kwargs: Any) -> dict[str, Any]:
    target = {"replica": replica, "slot": slot}
    return {"at_step": step, "target": target, "kind": kind, **kwargs}


def check_goes_on(run: Run) -> None:
    assert run.exit_code == 0, run.output
    summary = run.summary
    assert (summary["committed_steps"], summary["lost_steps"]) == (16, 0)
    assert run.left_over == ()


def test_health_a_device_that_falls_off_the_bus_takes_its_slot_only(tmp_path: Path) -> None:
    run = run_job(tmp_path / "job", [at(1, 2, args={"code": 79})], SMALL)
    check_goes_on(run)
    (failure,) = run.summary["failures"]
    assert (failure["kind"], failure["device"]) == ("xid", "node1/2")
    assert (failure["at_step"], failure["host"]) == (5, socket.gethostname())
    assert failure["recover_seconds"] > 0
    (told,) = [entry for entry in run.journal if entry["event"] == "failure"]
    assert "XID 79, GPU fell off the bus" in told["evidence"]
    assert run.steps[-1]["degrees"] == [[4], [3]]


@pytest.mark.chaos
def test_health_a_program_error_on_all_devices_blames_none(tmp_path: Path) -> None:
    faults = [at(replica, slot, args={"code": 13}) for replica in range(2) for slot in range(4)]
    # It takes a second to know that it is the program; the job is still there then.
    faults.append(at(0, 0, "slow", 6, args={"seconds": 2.5}))
    run = run_job(tmp_path / "job", faults, SMALL)
    check_goes_on(run)
    # Each node tells of it once.
    failures = run.summary["failures"]
    assert [(each["kind"], each["device"]) for each in failures] == [("xid", None)] * 2
    assert run.summary["generations"] == 1


@pytest.mark.chaos
def test_health_a_switch_takes_its_node_once(tmp_path: Path) -> None:
    fault = {"at_step": 5, "target": {"node": 1}, "kind": "xid", "args": {"code": 20034}}
    run = run_job(tmp_path / "job", [fault], SMALL)
    check_goes_on(run)
    (failure,) = run.summary["failures"]
    assert (failure["kind"], failure["device"]) == ("nvlink", "node1")
    assert run.steps[-1]["degrees"] == [[4]]


@pytest.mark.chaos
def test_health_a_degraded_device_hands_over_to_a_spare(tmp_path: Path) -> None:
    rules = tmp_path / "rules.yaml"
    row = "{name: too hot, severity: degraded, scope: device, kind: thermal, below: 1}"
    rules.write_text(f"readings: {{temperature_margin: {row}}}\n")
    spare = ("cluster.devices_per_node=5", "cluster.spare_devices=2", f"health.policy={rules}")
    run = run_job(tmp_path / "job", [at(0, 1, "thermal", 2)], [*SMALL, *spare, "train.steps=40"])
    assert run.exit_code == 0, run.output
    (failure,) = run.summary["failures"]
    assert (failure["kind"], failure["device"]) == ("thermal", "node0/1")
    assert run.summary["redone_steps"] == run.summary["lost_steps"] == 0
    *_, last = (entry for entry in run.journal if entry["event"] == "plan")
    assert last["action"] == "SWAP_SPARE"
    assert last["slots"]["replica 0 slot 1"] not in (None, "node0/1#1")


@pytest.mark.chaos
def test_health_a_device_that_multiplies_wrongly_is_not_admitted(tmp_path: Path) -> None:
    wrong = at(1, 0, "bitflip", 0, args={"state": "product"})
    spare = ("cluster.devices_per_node=5", "cluster.spare_devices=2", "health.burn_in=quick")
    run = run_job(tmp_path / "job", [wrong], [*SMALL, *spare])
    check_goes_on(run)
    (failure,) = run.summary["failures"]
    assert failure["kind"] == "sdc"
    (told,) = [entry for entry in run.journal if entry["event"] == "failure"]
    assert "a matmul of 64x64 and 64x64 in float64 gave" in told["evidence"]
    assert "row 63, column 0" in told["evidence"]
