"""Which problems of an array's task refuse the job, and so cancel the queued tasks."""

from dataclasses import replace

import pytest

from everstep.elastic.allocation.allocation import Allocation
from everstep.trainer.launch.allocation import node as allocation_node
from everstep.trainer.launch.allocation.meeting import Rendezvous

TASK = Allocation("array", 3, 0, "n0", 1, "127.0.0.1", is_numbered=False, is_array_task=True)


@pytest.fixture
def exit_code(monkeypatch):
    def read_job():
        raise ValueError("This node has no GPU.")

    monkeypatch.setattr(allocation_node, "outlive_terminal", lambda: None)
    monkeypatch.setattr(Rendezvous, "_within_limit", lambda *_: 0.0)
    return lambda allocation, run_dir: allocation_node.run_node(allocation, read_job, run_dir)


@pytest.mark.parametrize(("journal", "code"), [("", 2), ("{}\n", 5)])
def test_lone_unfit_task_refuses_only_a_new_run(exit_code, tmp_path, journal, code):
    (tmp_path / "journal.jsonl").write_text(journal)
    assert exit_code(TASK, tmp_path) == code


def test_task_with_a_bad_mount_does_not_refuse_the_job(exit_code, tmp_path):
    (mount := tmp_path / "mount").touch()
    assert exit_code(TASK, mount / "run") == 5
    assert exit_code(replace(TASK, is_array_task=False), mount / "run") == 2
