"""`everstep gpu-check` says what it skipped, and writes one file for a bug report."""

import json

import pytest

import everstep
from everstep.trainer.selftest.gpu_check import catalog
from everstep.trainer.selftest.gpu_check.diagnostics import LOG_BYTES
from everstep.trainer.selftest.gpu_check.results import Results
from everstep.trainer.selftest.gpu_check.session import CheckRefused, Session, needs, promise

PASSED = promise("the loss decreases", True)
NO_GPUS = needs("four GPUs", "Add GPUs.")


@pytest.fixture
def found(tmp_path):
    return Results(tmp_path)


@pytest.fixture
def reported(found, capsys):
    def lines_and_results(*named_rows):
        for name, row in named_rows:
            with found.checking(name) as rows:
                rows.append(row)
        found.report(output := found.folder / "gpu-check.json")
        return capsys.readouterr().out.splitlines(), json.loads(output.read_text())

    return lines_and_results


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
    with found.checking("late"):
        Session(None, None, found.folder, deadline=0).ranks("late", print, 1)
    lines, results = reported()
    assert "late: needs more time" in lines
    assert "--seconds" in results["skipped"][0]["remedy"]
    assert not results["holds"]


def test_the_file_has_versions_and_the_logs_of_only_the_failed_checks(found, reported):
    for name in "good", "bad":
        with found.checking(name) as rows:
            (found.folder / name).mkdir()
            (found.folder / name / "rank0.log").write_text("step\n" * LOG_BYTES + "the end\n")
            (found.folder / name / "weights.pt").write_text("weights")
            rows.append(promise("the loss decreases", name == "good"))
    _, results = reported()
    assert results["versions"]["everstep"] == everstep.__version__ and results["versions"]["torch"]
    assert {name: [*logs] for name, logs in results["logs"].items()} == {"bad": ["bad/rank0.log"]}
    log = results["logs"]["bad"]["bad/rank0.log"]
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
        (found.folder / "log").write_text(str(secrets))
        raise RuntimeError(secrets)
    _, results = reported()
    assert "hidden" not in json.dumps(results)
    assert results["environment"]["NCCL_DEBUG"] == "INFO"
    assert all("mirror.example" in results["logs"]["bad"][it] for it in ("log", "traceback"))


def test_an_interrupted_check_fails_and_keeps_its_log(found, reported):
    with pytest.raises(KeyboardInterrupt), found.checking("setup"), found.checking("hung"):
        (found.folder / "log").write_text("waiting")
        raise KeyboardInterrupt
    lines, results = reported()
    assert lines[-1].startswith("Interrupted.") and not results["holds"]
    assert results["logs"] == {"hung": {"log": "waiting"}}


def test_checks_keep_their_order_and_a_misspelled_name_is_refused():
    assert [*catalog.select(["pair test", "timeout"])] == ["hangs, timeout", "pair test"]
    with pytest.raises(CheckRefused, match="No check has 'hungs'"):
        catalog.select(["timeout", "hungs"])
