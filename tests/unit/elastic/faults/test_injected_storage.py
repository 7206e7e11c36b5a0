"""Injected storage faults, on real files."""

import errno
import subprocess
import sys
from types import SimpleNamespace

import pytest

from everstep.elastic.faults import storage
from everstep.elastic.faults.in_worker import FaultHook
from everstep.elastic.faults.parsing import fault_of
from everstep.elastic.faults.schema import FaultPhase, FaultsError
from everstep.elastic.faults.storage import StorageFaults
from everstep.elastic.launch.component_faults import launcher_faults
from everstep.elastic.run_files.lines import LineFile
from everstep.elastic.run_files.moved_dir import FollowedDir
from everstep.trainer.operations.heal import heal

FULL = {"at_step": 3, "kind": "disk_full", "target": {"component": "checkpoints"}}
ONCE = FULL | {"args": {"count": 1}}


class Disk:
    """A job whose run directory is inside --save, with a clock that only stalls advance."""

    def __init__(self, save):
        self.run_dir, self.file, self.now = save / "run", save / "a.distcp", 0.0
        self.faults = StorageFaults(self.run_dir, str(save), lambda: self.now)
        self.file.write_text("state")

    def sleep(self, seconds):
        self.now += seconds

    def fire(self, kind, component="checkpoints", **args):
        fault = fault_of(1, FULL | {"kind": kind, "target": {"component": component}, "args": args})
        self.faults.expect(fault)
        return self.faults.fire(fault)


@pytest.fixture(scope="module")
def hooks():
    """Python cannot remove an audit hook, so these tests share one."""
    installed = []

    def audit(event, given):
        for hook in installed:
            hook(event, given)

    sys.addaudithook(audit)
    return installed


@pytest.fixture
def disk(tmp_path, monkeypatch, hooks):
    monkeypatch.setattr(storage, "time", disk := Disk(tmp_path))
    monkeypatch.setattr(storage, "sys", SimpleNamespace(addaudithook=hooks.append))
    yield disk
    hooks.clear()


def test_full_disk_fails_only_checkpoint_writes_until_its_time_is_up(disk):
    disk.fire("disk_full", seconds=5)
    with pytest.raises(OSError, match="injected fault 1") as raised:
        disk.file.write_text("new")
    assert raised.value.errno == errno.ENOSPC
    assert disk.file.read_text() == "state"
    assert (disk.run_dir / "summary.json").write_text("{}")
    disk.sleep(5)
    assert disk.file.write_text("new")


def test_read_errors_reach_a_later_process_and_share_their_count_with_it(disk, tmp_path):
    disk.fire("disk_unreadable", count=2, pattern="*.distcp")
    (tmp_path / "tracker").write_text("4")
    assert (tmp_path / "tracker").read_text() == "4"
    program = (
        f"from {storage.__name__} import *; "
        "StorageFaults(Path('run'), '.', float).start([]); open('a.distcp')"
    )
    later = subprocess.run(
        [sys.executable, "-c", program], cwd=tmp_path, capture_output=True, check=False
    )
    assert b"Input/output error" in later.stderr
    with pytest.raises(OSError, match="Input/output error"):
        disk.file.read_text()
    assert disk.file.read_text() == "state"


@pytest.mark.parametrize(("args", "ends"), [({}, [5, 5, 5]), ({"count": 2}, [6, 11, 11])])
def test_stall_lasts_for_its_time_or_delays_each_counted_file(disk, args, ends):
    disk.fire("disk_slow", seconds=5, **args)
    disk.sleep(1)
    for end in ends:
        assert (disk.file.read_text(), disk.now) == ("state", end)


def test_journal_fault_hits_the_leaders_writes_only(disk):
    journal = LineFile(disk.run_dir / "journal.jsonl", FollowedDir(disk.run_dir).open_file)
    journal.append(b"{}")
    disk.fire("disk_full", "journal", seconds=5)
    with pytest.raises(OSError, match="No space"):
        journal.append(b"{}")
    assert (disk.run_dir / "journal.jsonl").read_text().strip() == "{}"
    assert disk.file.write_text("new")


def test_healed_fault_of_a_stopped_job_does_not_fire_again(disk, capsys):
    assert disk.fire("disk_full", count=9)
    assert heal(disk.run_dir, {}) == 0
    assert "Healed fault 1 (disk_full of the checkpoints)" in capsys.readouterr().out
    assert not disk.fire("disk_full", count=9)
    assert disk.file.write_text("new")


def test_job_without_storage_faults_gets_no_hook(disk, hooks):
    kill = fault_of(1, {"at_step": 1, "kind": "sigkill", "target": {"node": 0}})
    disk.faults.start([kill])
    disk.faults.expect(kill)
    assert not hooks


def test_ranks_fire_a_storage_fault_once_in_its_phase():
    fault = fault_of(1, ONCE | {"phase": "checkpoint"})
    hook = FaultHook([fault], 0, 0.0, print)
    points = (2, "checkpoint"), (3, "forward"), (4, "checkpoint"), (5, "checkpoint")
    taken = [hook.take_for_storage(step, FaultPhase(phase), 0.0) for step, phase in points]
    assert taken == [[], [], [fault], []]
    assert not launcher_faults([fault])


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"args": None}, "needs an end"),
        ({"args": {"count": 0}}, "from 1 to 1,000"),
        ({"args": {"count": 1, "pattern": "a/b"}}, "pattern of file names"),
        ({"kind": "disk_slow"}, "needs a duration"),
        ({"kind": "sigkill"}, "cannot target the checkpoints"),
        ({"kind": "disk_unreadable", "target": {"component": "journal"}}, "cannot target"),
        ({"kind": "disk_unreadable", "target": {"node": 0}}, "component: checkpoints"),
        ({"target": {"component": "journal", "node": 1}}, "Omit the node"),
        ({"phase": "backward"}, "Use checkpoint or rebuild"),
        ({"heal_at_step": 9}, "Use args.seconds"),
    ],
)
def test_invalid_storage_fault_is_refused(change, message):
    with pytest.raises(FaultsError, match=message):
        fault_of(1, ONCE | change)
