"""An agent's exit code tells its cluster manager whether to start it again."""

import asyncio
import os
from contextlib import nullcontext
from pathlib import Path

import pytest
import yaml
from typer.testing import CliRunner

from everstep.elastic.agent.events import Departure
from everstep.elastic.launch.refusals import describe_refusals, read_refusals
from everstep.elastic.protocol.keys import agent_key, plan_key, resumed_key, stop_key
from everstep.elastic.protocol.messages import Stop
from everstep.elastic.protocol.messages.requests import ASKED, StoppedBy
from everstep.elastic.run_files.not_started import NOTE, note_not_started, why_not_started
from everstep.elastic.store.memory import MemoryStore
from everstep.trainer.cli.main import app
from everstep.trainer.launch.reading.job_file import JobFile
from everstep.trainer.launch.starting import agent_exit

STORE = {"kind": "etcd", "endpoints": ["etcd:2379"]}
FILE = JobFile(Path("job.yaml"), {"job": "run1", "cluster": {"nodes": 4}, "store": STORE})
TYPO = ValueError("unrecognized arguments: --wieght-decay")
NO_MOUNT = ValueError("/data/pretrain.py is not a file.")


@pytest.mark.parametrize(
    ("ended", "alone", "in_a_job"),
    [
        (Stop("all steps are committed", "completed"), 0, 0),
        (Stop("a bug", "halted"), 3, 3),
        (
            Stop(
                f"{ASKED}, and the controller keeps failing", "failed", stopped_by=StoppedBy.COMMAND
            ),
            4,
            4,
        ),
        (Stop("a tie", "resume_to_disambiguate"), 16, 16),
        (Stop("a NaN", "failed_on_result_validation"), 17, 17),
        (Stop("nodes are leaving", "saved"), 18, 18),
        (Stop("nodes are leaving", "interrupted"), 130, 130),
        (Stop(ASKED, "saved", stopped_by=StoppedBy.COMMAND), 18, 0),
        (Stop(ASKED, "interrupted", stopped_by=StoppedBy.COMMAND), 0, 0),
        (Departure.DRAINED, 0, 75),
        (Departure.UNDRAINED, 5, 5),
        (None, 5, 5),
    ],
)
def test_exit_code_follows_the_outcome(ended, alone, in_a_job):
    assert [agent_exit.agent_exit(0, ended, code)[0] for code in (0, 75)] == [alone, in_a_job]


@pytest.fixture
def store(monkeypatch):
    store = MemoryStore()
    monkeypatch.setattr(agent_exit, "open_store", lambda *_: nullcontext(store))
    return store


def rounds_until_given_up(nodes, error):
    for attempt in range(1, 20):
        if not all(agent_exit.report_refusal(FILE, node, error) for node in nodes):
            return attempt
    return None


@pytest.mark.parametrize(
    ("nodes", "error", "rounds"),
    [(3, TYPO, 3), (4, OSError("Stale file handle"), 10), (2, TYPO, None)],
)
def test_a_job_is_given_up_only_if_most_nodes_keep_refusing_it(store, nodes, error, rounds):
    assert rounds_until_given_up(range(nodes), error) == rounds


@pytest.mark.parametrize(
    ("option", "codes"), [("--drained-exit-code=75", [2, 2, 3]), ("--linger", [2, 2, 2])]
)
def test_an_agent_with_an_invalid_job_file_reports_it(store, option, codes, tmp_path, monkeypatch):
    monkeypatch.setattr("everstep.trainer.launch.starting.roles.outlive_terminal", lambda: None)
    path = tmp_path / "job.yaml"
    path.write_text(yaml.safe_dump({"job": "run1", "store": STORE, "script": {"pth": "a.py"}}))
    command = ["agent", str(path), "--node=0", option]
    assert [CliRunner().invoke(app, command).exit_code for _ in codes] == codes
    assert "script.pth" in describe_refusals(asyncio.run(read_refusals(store, "run1")))


def test_refused_nodes_never_end_a_job_that_has_an_agent(store):
    asyncio.run(store.put(agent_key("run1", 3), b""))
    assert rounds_until_given_up(range(3), TYPO) is None


def test_a_job_that_has_lost_all_agents_waits_for_as_long_as_its_controller(store):
    asyncio.run(store.put(plan_key("run1", 40), b""))
    assert rounds_until_given_up(range(4), NO_MOUNT) is None
    asyncio.run(store.put(stop_key("run1"), b""))
    assert rounds_until_given_up(range(4), NO_MOUNT) == 1


def test_a_resuming_job_gets_the_attempts_of_an_outage_for_any_error(store):
    asyncio.run(store.put(resumed_key("run1"), b"1"))
    assert rounds_until_given_up(range(4), NO_MOUNT) == 10


def test_the_refusals_that_ended_one_launch_do_not_count_against_the_next(store):
    assert rounds_until_given_up(range(4), TYPO) == 3
    # One bad node fails while the others are still reading the corrected script.
    assert rounds_until_given_up([0], NO_MOUNT) is None


def test_the_most_common_refusal_is_shown_with_its_hosts(store, monkeypatch):
    for node, error in enumerate((OSError("no GPU"), TYPO, TYPO)):
        monkeypatch.setenv("EVERSTEP_KUBE_NODE", f"gpu-{node}")
        agent_exit.report_refusal(FILE, node, error)
    said = describe_refusals(asyncio.run(read_refusals(store, "run1")))
    assert said == f"The job was refused on gpu-1 (node1), gpu-2 (node2): {TYPO}"


def test_the_note_of_a_refused_start_holds_until_the_journal_grows(tmp_path):
    note_not_started(tmp_path, "A flag is wrong.")
    os.utime(tmp_path / NOTE, (60, 60))
    assert why_not_started(tmp_path) == "1970-01-01 00:01:00 UTC: A flag is wrong."
    (tmp_path / "journal.jsonl").touch()
    assert not why_not_started(tmp_path)
