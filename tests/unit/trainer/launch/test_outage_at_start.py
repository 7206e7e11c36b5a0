"""Which errors a start retries, and what it says about its storage."""

import errno
import os
import signal
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import psutil
import pytest

from everstep.elastic.allocation import node_rendezvous
from everstep.elastic.allocation.requeues import Requeue
from everstep.elastic.allocation.slurm_job import END_FILE, SlurmJob
from everstep.elastic.launch import start_watch
from everstep.elastic.launch.start_watch import StartWatch
from everstep.elastic.store.job_clock import HostClocks
from everstep.trainer.launch.allocation import node_work
from everstep.trainer.launch.allocation.end_file import end_of_outage, tell_batch_script
from everstep.trainer.launch.preflight import overlay_warning
from everstep.trainer.launch.reading.early_settings import read_with_code


def error(number):
    return OSError(number, os.strerror(number))


@pytest.mark.parametrize(
    "outage", [error(errno.EDQUOT), error(errno.ENOSPC), ValueError(f"x: {error(errno.ESTALE)}")]
)
def test_outage_is_retried_and_reported_once(outage, capfd):
    assert StartWatch([], 600.0).outlast(Mock(side_effect=[outage, outage, 7])) == 7
    assert capfd.readouterr().err.count("keeps trying") == 1


@pytest.mark.parametrize(
    "mistake",
    [*map(error, (errno.EACCES, errno.ENOENT, errno.EROFS, errno.EADDRINUSE)), ValueError("flag")],
)
def test_mistake_is_raised_at_once(mistake):
    watch = StartWatch([Path("/dev/null/run")], 600.0)
    with pytest.raises(type(mistake)):
        watch.read(Mock(side_effect=[mistake, 7]))
    assert not watch.outage


@pytest.mark.parametrize("first", ["no run", ValueError("no such script")])
def test_what_was_read_as_an_outage_began_is_read_again(monkeypatch, first):
    checks = Mock(side_effect=[None, error(errno.ESTALE), None, None])
    monkeypatch.setattr(start_watch, "check_answers", checks)
    assert StartWatch([Path()], 600.0).read(Mock(side_effect=[first, "a run"])) == "a run"


def test_script_is_read_again_after_a_hang():
    watch = StartWatch([], 600.0)

    def read():
        watch.hangs += 1
        return watch.hangs

    assert read_with_code(watch, read) == 2


def test_signal_keeps_its_meaning_without_an_outage():
    before = signal.signal(signal.SIGUSR2, handler := Mock())
    with StartWatch([], 0.0, give_up=pytest.fail).watching():
        signal.raise_signal(signal.SIGUSR2)
    assert signal.signal(signal.SIGUSR2, before) is handler and handler.call_count == 1


def test_stall_does_not_use_up_the_wait_for_other_nodes(monkeypatch):
    clock = SimpleNamespace(monotonic=iter([0, 10, 900, 910, 920]).__next__)
    monkeypatch.setattr(node_rendezvous, "time", clock)
    wait = node_rendezvous._Wait(15.0)
    assert [wait.is_over() for _ in range(4)] == [False, False, False, True]


def test_requeues_end_if_they_can_be_counted(tmp_path):
    (tmp_path / "allocations").mkdir()
    slurm = SlurmJob({"SLURM_JOB_ID": "7", "SLURM_STEP_NUM_NODES": "1"}, tmp_path, HostClocks(""))
    slurm.can_requeue = True
    assert [end_of_outage("", slurm).again for _ in range(4)] == [True, True, True, False]


@pytest.mark.parametrize(("restarts", "code"), [("19", 75), ("20", 5)])
def test_exit_code_asks_for_some_requeues_if_nothing_else_can(
    tmp_path, monkeypatch, restarts, code
):
    step = {"SLURM_JOB_ID": "7", "SLURM_STEP_NUM_NODES": "1", "SLURM_RESTART_COUNT": restarts}
    slurm = SlurmJob(step, tmp_path, HostClocks(""))
    slurm.can_requeue = True
    (tmp_path / "allocations").touch()
    slurm.requeue_now = lambda _: False
    monkeypatch.setenv(END_FILE, str(tmp_path / "allocations/end"))
    assert tell_batch_script(end_of_outage("", slurm), Requeue(), slurm) == code


@pytest.mark.parametrize(("wakeups", "hangs"), [(0, True), (1, True), (500, False)])
def test_slow_storage_does_not_count_as_hung(wakeups, hangs):
    assert start_watch._is_hang([{7: look * wakeups} for look in range(15)]) == hangs


@pytest.mark.parametrize(("path", "is_outage"), [("/shared/run/x", True), ("/scratch", False)])
def test_nodes_own_disk_is_not_waited_for(path, is_outage):
    refusal = ValueError(f"Nothing can be written to {path} (Input/output error)")
    assert bool(StartWatch([Path("/shared/run")], 1.0).outage_in(refusal)) == is_outage


def test_only_a_directory_outside_a_containers_volumes_gets_a_warning(monkeypatch):
    kinds = {"/": "overlay", "/shared": "nfs4"}
    mounts = [SimpleNamespace(mountpoint=path, fstype=kind) for path, kind in kinds.items()]
    monkeypatch.setattr(psutil, "disk_partitions", lambda **_: mounts)
    assert "overlay" in overlay_warning(Path("/shared2/run"))
    assert not overlay_warning(Path("/shared/new/run"))


@pytest.mark.parametrize(("path", "is_broken"), [("/shared/run/x", False), ("/scratch/x", True)])
def test_requeue_avoids_a_node_only_if_its_own_disk_is_full(monkeypatch, path, is_broken):
    full = OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), path)
    monkeypatch.setattr(node_work, "shown_node", Mock(side_effect=full))
    work = Mock(is_late=False, launch_info=Mock(reason=""), has_trained=lambda: False)
    work.membership.node_infos = [Mock(saved=5)]
    node_work.serve(work, Mock(), 1, StartWatch([Path("/shared/run")], 1.0))
    assert work.slurm_job.note_broken.called == is_broken
