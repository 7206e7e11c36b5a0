"""`everstep gpu-check` says what it skipped, and writes one file for a bug report."""

import json
import os
import signal
import time
from dataclasses import replace

import pytest

import everstep
from everstep.trainer.tools.selftest.gpu_check import catalog, scheduling
from everstep.trainer.tools.selftest.gpu_check.diagnostics import LOG_BYTES
from everstep.trainer.tools.selftest.gpu_check.results import Results
from everstep.trainer.tools.selftest.gpu_check.session import (
    Check,
    CheckRefused,
    Machine,
    Session,
    needs,
    promise,
)
from everstep.trainer.tools.selftest.gpu_check.side_by_side import run_checks
from tests.e2e.torchrun.jobs import until

PASSED = promise("the loss decreases", True)
NO_GPUS = needs("four GPUs", "Add GPUs.")
ONE_GPU = Machine(("H200",), "2.11", "0.21", (2, 28, 9), True, False, free_bytes=140 << 30)
EIGHT_GPUS = replace(ONE_GPU, cards=("H200",) * 8)


@pytest.fixture
def found(tmp_path):
    return Results(tmp_path, tmp_path / "gpu-check.json")


def written(found):
    return json.loads((found.folder / "gpu-check.json").read_text())


@pytest.fixture
def reported(found, capsys):
    def lines_and_results(*named_rows):
        for name in dict(named_rows):
            found.begin(name, found.folder / name)
            for row in (row for own, row in named_rows if own == name):
                found.add(name, row)
            found.end(name)
        found.report()
        return capsys.readouterr().out.splitlines(), written(found)

    return lines_and_results


def run(found, seconds=600, gpus=(1,), **functions):
    """Run checks that yield the rows of these functions, and return the order of their ends."""
    checks = {name: Check(it, gpus, needs_megatron=False) for name, it in functions.items()}
    return list(run_checks(checks, ONE_GPU, found, time.monotonic() + seconds))


def test_skips_are_listed_by_remedy_counted_and_written(reported):
    lines, results = reported(
        ("guest", NO_GPUS),
        ("one worker", PASSED),
        ("one worker", needs("an extra", "Install everstep[extra].")),
        ("one worker", NO_GPUS),
        ("profile", PASSED),
    )
    heading, *listed, _files, last = filter(None, lines[-10:])
    assert "SKIPPED" in heading
    assert listed == [
        "guest: needs four GPUs",
        "one worker (in part): needs four GPUs",
        "    Remedy: Add GPUs.",
        "one worker (in part): needs an extra",
        "    Remedy: Install everstep[extra].",
    ]
    assert last == "All checks that ran have passed. SKIPPED: 1 of 3 checks, and parts of 1."
    assert results["holds"] and len(results["skipped"]) == 3
    assert results["skipped"][0] == {
        "check": "guest",
        "in_part": False,
        "reason": "needs four GPUs",
        "remedy": "Add GPUs.",
    }


@pytest.mark.parametrize(
    ("row", "last"),
    [
        (PASSED, "All checks that ran have passed. Nothing was skipped."),
        (promise("the loss decreases", False), "At least one check failed. Nothing was skipped."),
        (NO_GPUS, "No check has run. SKIPPED: 1 of 1 checks."),
    ],
)
def test_the_last_line_tells_a_pass_from_a_failure_and_a_skip(reported, row, last):
    lines, _ = reported(("guest", row))
    assert lines[-1] == last


def test_a_check_that_has_no_time_left_is_listed_and_fails(found, reported):
    run(found, seconds=0, late=lambda session: session.ranks("late", print, 1))
    lines, results = reported()
    assert "late: needs more time" in lines
    assert "--seconds" in results["skipped"][0]["remedy"]
    assert not results["holds"]


def test_the_file_has_versions_and_the_logs_of_only_the_failed_checks(found, reported):
    for name in "good", "bad":
        (found.folder / name).mkdir()
        (found.folder / name / "rank0.log").write_text("step\n" * LOG_BYTES + "the end\n")
        (found.folder / name / "weights.pt").write_text("weights")
    _, results = reported(("good", PASSED), ("bad", promise("the loss decreases", False)))
    assert results["versions"]["everstep"] == everstep.__version__ and results["versions"]["torch"]
    assert {name: [*logs] for name, logs in results["logs"].items()} == {"bad": ["rank0.log"]}
    log = results["logs"]["bad"]["rank0.log"]
    assert log.endswith("the end\n") and len(log) <= LOG_BYTES


def test_the_file_has_no_secrets_even_if_logs_and_errors_quote_them(found, reported, monkeypatch):
    secrets = {
        "HF_TOKEN": 'hidden"1',
        "NCCL_PLUGIN_API_KEY": "hidden-2",
        "TORCH_MIRROR": "https://me:hidden@3@mirror.example/",
    }
    for name, value in (secrets | {"NCCL_DEBUG": "INFO", "UNRELATED": "hidden-4"}).items():
        monkeypatch.setenv(name, value)
    with found.checking("bad"):
        (found.folder / "bad").mkdir()
        (found.folder / "bad/log").write_text(str(secrets))
        raise RuntimeError(secrets)
    _, results = reported()
    assert "hidden" not in json.dumps(results)
    assert results["environment"]["NCCL_DEBUG"] == "INFO"
    assert all("mirror.example" in results["logs"]["bad"][it] for it in ("log", "traceback.log"))


def test_the_file_is_complete_whenever_the_command_is_killed(found, reported):
    found.expected = "done", "hung", "later"
    reported(("done", PASSED))
    (found.folder / "log").write_text("waiting")
    found.begin("hung", found.folder)
    results = written(found)
    assert [(it["check"], it["verdict"]) for it in results["rows"]] == [
        ("done", "holds"),
        ("hung", "fails"),
    ]
    assert results["logs"] == {"hung": {"log": "waiting"}}
    assert results["not_begun"] == ["later"] and not results["holds"]
    assert reported()[0][-1].startswith("Interrupted.")


def test_checks_run_side_by_side_and_a_crash_fails_only_its_own(found, monkeypatch):
    monkeypatch.setattr(scheduling, "room_for_ranks", lambda *_: 2)

    def waits(session):
        until((found.folder / "began").exists)
        yield PASSED

    def crashes(session):
        yield PASSED
        (found.folder / "began").touch()
        os.kill(os.getpid(), signal.SIGKILL)

    assert {*run(found, waits=waits, crashes=crashes)} == {"waits", "crashes"}
    assert (found.verdict_on(["waits"]), found.verdict_on(["crashes"])) == ("holds", "FAILS")
    assert [it["verdict"] for it in written(found)["rows"]] == ["holds", "holds", "fails"]


@pytest.mark.parametrize(("gpus", "shared"), [(1, ""), (4, "4/1")])
def test_only_a_job_with_more_ranks_than_gpus_shares_them(found, gpus, shared):
    def looks(session):
        yield promise("shared", True, os.environ.get("EVERSTEP_SHARED_GPUS", ""))

    run(found, gpus=(gpus,), looks=looks)
    assert written(found)["rows"][0]["figure"] == shared


@pytest.mark.parametrize(
    ("machine", "gpus", "is_alone", "verdict"),
    [
        (ONE_GPU, 1, True, "measured"),
        (ONE_GPU, 2, True, "not a measurement"),
        (ONE_GPU, 1, False, "not a measurement"),
        (replace(ONE_GPU, is_emulated=True), 1, True, "not a measurement"),
    ],
)
def test_a_time_is_measured_only_with_a_real_gpu_for_each_rank(machine, gpus, is_alone, verdict):
    assert Session(machine, None, 0, gpus, is_alone).timed("step", 1.0).verdict == verdict


def test_the_whole_main_path_begins_at_once_on_one_large_gpu():
    first, *others = scheduling.slots_of(catalog.select([]), ONE_GPU)
    room = scheduling.room_for_ranks(16, 120 << 30, ONE_GPU.free_bytes)
    running = [first]
    while scheduling.may_begin(others[0], running, room):
        running.append(others.pop(0))
    assert [it.name for it in running] == [*catalog.MAIN_PATH]
    assert all(scheduling.can_run(it.gpus, ONE_GPU) for it in running)


def test_a_timed_check_gets_eight_gpus_to_itself():
    by_name = {it.name: it for it in scheduling.slots_of(catalog.select([]), EIGHT_GPUS)}
    assert by_name["guest"] == ("guest", 8, True)
    assert not scheduling.may_begin(by_name["guest"], [by_name["profile"]], room=64)
    assert not scheduling.may_begin(by_name["profile"], [by_name["guest"]], room=64)


def test_a_check_that_needs_more_room_than_there_is_runs_alone():
    assert scheduling.may_begin(scheduling.Slot("guest", 4, False), [], room=0)


def test_checks_keep_their_order_and_a_misspelled_name_is_refused():
    assert [*catalog.select(["pair test", "timeout"])] == ["hangs, timeout", "pair test"]
    with pytest.raises(CheckRefused, match="No check has 'hungs'"):
        catalog.select(["timeout", "hungs"])
