"""A faults file is read as written, and whatever would silently not happen is refused."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import msgspec
import pytest
import yaml
from builders import DEMO, fault
from hypothesis import given
from hypothesis import strategies as st

from everstep.elastic.config.cluster import ClusterConfig, ParallelConfig
from everstep.elastic.config.faults import FaultsConfig
from everstep.elastic.config.store import StoreConfig
from everstep.elastic.faults.checks import check_allowed, check_faults, check_launcher
from everstep.elastic.faults.faults_file import dump_faults, load_faults
from everstep.elastic.faults.network import NetworkRefused
from everstep.elastic.faults.parsing import KINDS
from everstep.elastic.faults.schema import (
    Component,
    ComponentTarget,
    Fault,
    FaultInjection,
    FaultPhase,
    FaultsError,
    NodeTarget,
    SlotTarget,
)
from everstep.trainer.config.file import load
from everstep.trainer.launch.reading.faults import check_injectable

GOOD = {"at_step": 3, "kind": "sigkill", "target": {"replica": 1, "slot": 2}}
SLOW, EXIT = GOOD | {"kind": "slow"}, GOOD | {"kind": "exit"}
CUT = {"at_step": 3, "kind": "partition", "target": {"node": 1}}
FILES = {"at_step": 3, "target": {"component": "checkpoints"}}
Reader = Callable[[object], tuple[Fault, ...]]


def no_obstacles(_fault: Fault) -> Iterable[str]:
    return ()


@pytest.fixture
def read(tmp_path: Path) -> Reader:
    def write_and_read(entries: object) -> tuple[Fault, ...]:
        path = tmp_path / "faults.yaml"
        path.write_text(entries if isinstance(entries, str) else yaml.safe_dump(entries))
        return load_faults(path)

    return write_and_read


def test_every_field_is_read(read: Reader) -> None:
    entries = [
        GOOD | {"phase": "vote", "heal_at_step": 0, "kind": "slow", "args": {"seconds": 1.5}},
        {"at_seconds": 2, "kind": "exit", "target": {"node": 1}},
    ]
    first, second = read(entries)
    assert first == fault(
        phase=FaultPhase.VOTE, heal_at_step=0, kind=FaultInjection.SLOW, args=(("seconds", 1.5),)
    )
    assert second == fault(
        id=2,
        at_step=None,
        at_seconds=2.0,
        target=NodeTarget(1),
        kind=FaultInjection.EXIT,
    )


def test_faults_are_handed_on_as_they_were_read(read: Reader) -> None:
    faults = read(
        [
            GOOD | {"phase": "vote", "heal_at_step": 0, "kind": "slow", "args": {"seconds": 1.5}},
            GOOD | {"target": {"replica": 0, "stage": 1, "slot": 3}},
            {"at_seconds": 2, "kind": "exit", "target": {"node": 1}, "args": {"code": 3}},
            CUT | {"heal_at_step": 9},
            GOOD | {"target": {"component": "store"}},
            GOOD | {"target": {"component": "agent", "node": 0}, "heal_at_step": 7},
            GOOD | {"phase": "checkpoint", "args": {"during": "writing"}},
            FILES | {"kind": "disk_full", "args": {"count": 2, "pattern": "*.distcp"}},
            GOOD | {"target": {"component": "job"}},
        ]
    )
    assert read(dump_faults(faults)) == faults


@pytest.mark.parametrize("content", ["", "# none yet\n", "[]\n"])
def test_a_file_without_faults_is_refused(read: Reader, content: str) -> None:
    with pytest.raises(FaultsError, match=r"faults\.yaml contains no faults\. Add some, or omit"):
        read(content)


@given(
    step=st.integers(0, 10**6),
    phase=st.none() | st.sampled_from(FaultPhase),
    kind=st.sampled_from(FaultInjection),
    args=st.dictionaries(st.text(max_size=5), st.integers(), max_size=3),
)
def test_faults_encode_as_json(
    step: int, phase: FaultPhase | None, kind: FaultInjection, args: dict[str, int]
) -> None:
    described = fault(at_step=step, phase=phase, kind=kind, args=tuple(sorted(args.items())))
    decoded = msgspec.json.decode(msgspec.json.encode(described))
    assert decoded["at_step"] == step
    assert decoded["phase"] == phase
    assert decoded["kind"] == kind
    assert decoded["target"] == {"replica": 1, "slot": 2, "stage": 0}
    assert dict(decoded["args"]) == args


@pytest.mark.parametrize(
    "entry",
    [
        SLOW | {"args": {"seconds": 0.25}},
        EXIT | {"args": {"code": 255}},
        CUT | {"args": {"seconds": 5}},
        GOOD | {"target": {"component": "store"}, "args": {"seconds": 3}},
        GOOD | {"target": {"component": "store"}, "kind": "sigstop", "args": {"seconds": 3}},
        GOOD | {"target": {"component": "controller"}, "kind": "sigstop", "args": {"seconds": 3}},
        GOOD
        | {
            "target": {"component": "agent", "node": 0},
            "kind": "sigstop",
            "args": {"seconds": 0.5},
        },
        EXIT | {"phase": "checkpoint", "args": {"code": 3, "during": "sealing"}},
        SLOW | {"phase": "checkpoint", "args": {"during": "staging", "seconds": 3}},
        FILES | {"kind": "disk_slow", "args": {"seconds": 3}},
        GOOD | {"kind": "bitflip", "args": {"state": "master", "bit": 3}},
    ],
)
def test_arguments_that_have_a_meaning_are_read(read: Reader, entry: dict[str, Any]) -> None:
    (found,) = read([entry])
    assert dict(found.args) == entry["args"]
    for name, value in entry["args"].items():
        assert (found.text(name) if isinstance(value, str) else found.argument(name)) == value
    assert found.argument("other") is None and found.text("other") is None


def without(name: str) -> dict[str, Any]:
    return {key: value for key, value in GOOD.items() if key != name}


@pytest.mark.parametrize(
    ("entry", "message"),
    [
        (GOOD | {"at_seconds": 1}, "at_step, at_seconds: Both fields are given. Give exactly one"),
        (without("at_step"), "at_step, at_seconds: Neither field is given. Give exactly one"),
        (
            GOOD | {"at_step": -1},
            "at_step: The value is -1, but it must be a whole number from 0 to 1,000,000,000",
        ),
        (GOOD | {"at_step": True}, "at_step: The value is true, but"),
        (GOOD | {"at_step": 1.5}, "at_step: The value is 1.5, but"),
        (
            GOOD | {"at_step": 10**20},
            "at_step: The value is a number of 21 digits, but it must be a whole",
        ),
        (
            without("at_step") | {"at_seconds": 1e9},
            "at_seconds: The value is 1000000000.0, but it must be",
        ),
        (SLOW, "args: The kind slow needs either seconds or factor. Use {seconds: 2}"),
        (SLOW | {"args": {}}, "args: The kind slow needs either seconds or factor"),
        (GOOD | {"weather": "rain"}, "The entry has no field 'weather'. Its fields are at_step, "),
        (without("at_step") | {"at_seconds": -0.5}, "at_seconds: The value is -0.5, but"),
        (without("at_step") | {"at_seconds": float("nan")}, "at_seconds: The value is nan, but"),
        (GOOD | {"heal_at_step": "soon"}, "heal_at_step: The value is 'soon', but"),
        (without("kind"), "kind: This field is required. Use one of sigkill, sigstop, exit"),
        (
            GOOD | {"kind": "sigterm"},
            "kind: The value is 'sigterm', but it must be one of sigkill, sigstop, exit",
        ),
        (
            GOOD | {"phase": "lunch"},
            "phase: The value is 'lunch', but it must be one of forward, backward, ",
        ),
        (GOOD | {"fase": "vote"}, "The entry has no field 'fase'. Did you mean phase?"),
        (without("target"), "target: The value is null, but it must be {replica, slot}"),
        (GOOD | {"target": {"slot": 1}}, "target.replica: This field is required"),
        (GOOD | {"target": {"replica": 1}}, "target.slot: This field is required"),
        (GOOD | {"target": {"replica": 1, "slot": "x"}}, "target.slot: The value is 'x', but"),
        (GOOD | {"target": {"replica": 1, "slott": 1}}, "The target has no field 'slott'"),
        (GOOD | {"target": {"node": 1, "slot": 1}}, "The target has no field 'slot'"),
        (GOOD | {"target": {"component": "disk"}}, "target.component: The value is 'disk', but"),
        (GOOD | {"target": {"component": "agent"}}, "target: An agent needs a node"),
        (
            GOOD | {"target": {"component": "store", "node": 1}},
            "target: An agent needs a node",
        ),
        (
            GOOD | {"target": {"component": "store"}, "phase": "vote"},
            "phase: The store does not take part in a step",
        ),
        (
            GOOD | {"target": {"component": "controller"}, "kind": "raise"},
            "kind: The kind raise cannot target the controller",
        ),
        (GOOD | {"kind": "partition"}, "target: A partition cuts off a node"),
        (CUT | {"phase": "vote"}, "phase: A partition starts between two steps"),
        (CUT | {"heal_at_step": 0}, "heal_at_step: A partition cannot heal at step 0"),
        (
            CUT | {"heal_at_step": 9, "args": {"seconds": 1}},
            "heal_at_step: A partition cannot heal at step 0, or have both",
        ),
        (SLOW | {"args": [1]}, "args: The value is a list, but it must be name: value pairs"),
        (
            SLOW | {"args": {"second": 1}},
            "args.second: The kind slow has no such argument. It accepts seconds",
        ),
        (SLOW | {"args": {1: 1}}, "args.1: The kind slow has no such argument. It accepts seconds"),
        (
            EXIT | {"args": {"seconds": 1}},
            "args.seconds: The kind exit has no such argument. It accepts code",
        ),
        (
            GOOD | {"args": {"seconds": 1}},
            "args.seconds: The kind sigkill has no such argument",
        ),
        (
            GOOD | {"kind": "sigstop", "args": {"seconds": 1}},
            "args.seconds: The kind sigstop has no such",
        ),
        (
            GOOD | {"kind": "raise", "args": {"code": 1}},
            "args.code: The kind raise has no such argument",
        ),
        (
            GOOD | {"target": {"component": "controller"}, "args": {"seconds": 1}},
            "args.seconds: The kind sigkill has no such argument for the controller. Omit args.",
        ),
        (
            GOOD | {"target": {"component": "agent", "node": 1}, "args": {"seconds": 1}},
            "args.seconds: The kind sigkill has no such argument for the agent of node1. "
            "Omit args.",
        ),
        (
            SLOW | {"args": {"seconds": 0}},
            "args.seconds: The value is 0, but it must be a number of seconds above 0",
        ),
        (
            CUT | {"args": {"seconds": -1.5}},
            "args.seconds: The value is -1.5, but it must be a number of seconds above 0",
        ),
        (SLOW | {"args": {"seconds": True}}, "args.seconds: The value is true, but"),
        (SLOW | {"args": {"seconds": "1s"}}, "args.seconds: The value is '1s', but"),
        (SLOW | {"args": {"seconds": None}}, "args.seconds: The value is null, but"),
        (SLOW | {"args": {"seconds": [1]}}, "args.seconds: The value is a list, but"),
        (SLOW | {"args": {"seconds": float("inf")}}, "args.seconds: The value is inf, but"),
        (SLOW | {"args": {"seconds": float("nan")}}, "args.seconds: The value is nan, but"),
        (
            EXIT | {"args": {"code": 0}},
            "args.code: The value is 0, but it must be a whole number from 1 to 255",
        ),
        (EXIT | {"args": {"code": 256}}, "args.code: The value is 256, but"),
        (EXIT | {"args": {"code": 1.5}}, "args.code: The value is 1.5, but"),
        (EXIT | {"args": {"code": True}}, "args.code: The value is true, but"),
        (EXIT | {"args": {"during": "writing"}}, "args.during: The kind exit has no such argument"),
        (
            GOOD | {"phase": "checkpoint", "args": {"during": "sending"}},
            "args.during: The value is 'sending', but it must be one of staging, "
            "writing, sealing, sealed",
        ),
        (
            SLOW | {"phase": "checkpoint", "args": {"during": "writing", "seconds": 1}},
            "args.during: The kind slow fires in the training thread, which does not write "
            "checkpoints. Use staging",
        ),
        (
            GOOD | {"kind": "disk_full"},
            "target: The kind disk_full affects files. Use {component: checkpoints}",
        ),
        (FILES | {"kind": "disk_slow", "args": {"count": 1}}, "args: The kind disk_slow needs a"),
        (CUT | {"kind": "bitflip"}, "target: The kind bitflip targets a GPU. Use {replica, slot}"),
        (CUT | {"kind": "nan_loss"}, "target: The kind nan_loss targets a GPU"),
        (
            GOOD | {"kind": "bitflip", "args": {"state": "gradient"}},
            "args.state: The value is 'gradient', but it must be one of master, product",
        ),
        (
            GOOD | {"kind": "sigstop", "target": {"component": "job"}},
            "kind: The kind sigstop cannot target the job. Use sigkill.",
        ),
        ("sigkill", "The entry is 'sigkill', but"),
    ],
)
def test_a_wrong_entry_is_named_with_what_is_allowed(
    read: Reader, entry: object, message: str
) -> None:
    with pytest.raises(FaultsError) as caught:
        read([GOOD, entry])
    lines = str(caught.value).splitlines()
    assert len(lines) == 2  # The file, and only the entry that is wrong.
    assert lines[1].startswith(f"fault 2: {message}")


def test_every_kind_has_a_row() -> None:
    assert list(KINDS) == list(FaultInjection)


def test_every_wrong_entry_is_reported_at_once(read: Reader) -> None:
    with pytest.raises(FaultsError) as caught:
        read([GOOD | {"kind": "spike"}, GOOD, GOOD | {"kind": "xid"}])
    assert [line[:7] for line in str(caught.value).splitlines()[1:]] == ["fault 1", "fault 3"]


def test_unreadable_files_are_named(read: Reader, tmp_path: Path) -> None:
    with pytest.raises(FaultsError, match=r"nothing\.yaml cannot be read"):
        load_faults(tmp_path / "nothing.yaml")
    with pytest.raises(FaultsError, match=r"faults\.yaml is not YAML: line 2, column 9: "):
        read("- at_step: 1\n  kind: ]\n")
    with pytest.raises(FaultsError, match="contains a section, but must contain a list"):
        read(GOOD)


@pytest.mark.parametrize(
    ("wrong", "message"),
    [
        (
            fault(target=SlotTarget(2, 0)),
            r"target.replica: The run has no index 2\. Use one from 0 to 1",
        ),
        (
            fault(target=SlotTarget(0, 4)),
            r"target.slot: The run has no index 4\. Use one from 0 to 3",
        ),
        (
            fault(target=SlotTarget(0, 0, 1)),
            r"target.stage: The run has no index 1\. Use one from 0 to 0",
        ),
        (fault(target=NodeTarget(3)), r"target.node: The run has no index 3\. Use one from 0 to 2"),
        (fault(at_step=10), r"at_step: The run ends before 10, counted from 0\. Use 0 to 9"),
        (
            fault(heal_at_step=3),
            r"heal_at_step: Step 3 is not after at_step \(3\)\. Use a step from 4 to 9, or use 0 ",
        ),
        (
            fault(heal_at_step=10),
            r"heal_at_step: Step 10 is never reached\. Use a step from 4 to 9, or",
        ),
        (
            fault(at_step=9, heal_at_step=9),
            r"heal_at_step: Step 9 is not after at_step \(9\)\. Use 0 to heal immediately, or omit",
        ),
        (
            fault(at_step=None, at_seconds=1.0, heal_at_step=10),
            r"heal_at_step: Step 10 is never reached\. Use a step from 1 to 9",
        ),
    ],
)
def test_faults_outside_the_run_are_refused(wrong: Fault, message: str) -> None:
    cluster = ClusterConfig(nodes=3, devices_per_node=4, spare_devices=4)
    inside = (
        fault(at_step=9, target=SlotTarget(1, 3), heal_at_step=0),
        fault(at_step=0, target=NodeTarget(2), heal_at_step=1),
        fault(at_step=None, at_seconds=1e9, heal_at_step=2),
    )
    parallel = ParallelConfig(tensor=4, replicas=2)
    check_faults(inside, parallel, cluster, 10, StoreConfig(), no_obstacles)
    with pytest.raises(FaultsError, match=f"^fault 1: {message}"):
        check_faults((*inside, wrong), parallel, cluster, 10, StoreConfig(), no_obstacles)


@pytest.mark.parametrize(
    "entry", [GOOD | {"phase": "checkpoint"}, FILES | {"kind": "disk_full", "args": {"count": 1}}]
)
def test_a_fault_in_a_save_needs_saves_and_no_etcd(read: Reader, entry: object) -> None:
    faults = read([entry])
    check_injectable(faults, load(DEMO, ["checkpoint.location=/save", "checkpoint.every_steps=5"]))
    with pytest.raises(FaultsError, match="Pass --save to the script"):
        check_injectable(faults, load(DEMO, ["checkpoint.every_seconds=null"]))


def test_a_job_on_an_etcd_of_others_takes_faults_only_if_it_is_configured_to() -> None:
    shared = StoreConfig(kind="etcd", endpoints=("10.0.0.1:2379",))
    with pytest.raises(FaultsError, match=r"10\.0\.0\.1:2379, .* 1 fault.* set faults\.allowed"):
        check_allowed((fault(),), FaultsConfig(), shared)
    check_allowed((), FaultsConfig(), shared)
    check_allowed((fault(),), FaultsConfig(allowed=True), shared)
    for own in (StoreConfig(), StoreConfig(kind="etcd")):
        check_allowed((fault(),), FaultsConfig(), own)


def test_what_the_launcher_cannot_carry_out_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, parallel = ClusterConfig(nodes=2, devices_per_node=2), ParallelConfig(tensor=4)
    cut = fault(kind=FaultInjection.PARTITION, target=NodeTarget(1))
    with pytest.raises(FaultsError, match="fault 1: kind: With the memory store, all agents"):
        check_faults((cut,), parallel, cluster, 10, StoreConfig(), no_obstacles)
    elsewhere = StoreConfig(kind="etcd", endpoints=("10.0.0.1:2379",))
    check_faults((cut,), parallel, cluster, 10, elsewhere, no_obstacles)
    of_store = fault(target=ComponentTarget(Component.STORE))
    for each in (cut, of_store):
        with pytest.raises(FaultsError, match=r"fault 1: The store at 10\.0\.0\.1:2379 does not"):
            check_launcher((each,), elsewhere)
    check_launcher((of_store,), StoreConfig(kind="etcd"))
    monkeypatch.setenv("PATH", "")
    with pytest.raises(NetworkRefused, match=r"the program ip is missing\. Install iproute2"):
        check_launcher((cut,), StoreConfig(kind="etcd"))
