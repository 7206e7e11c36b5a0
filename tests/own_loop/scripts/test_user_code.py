"""Whole jobs whose data set, loss function or callback is demanding, slow or broken."""

import random
import re
from pathlib import Path

import pytest

from tests.e2e.scripts.command import kill, run_script
from tests.e2e.scripts.impatient import retry_once, warn_at_once
from tests.own_loop.jobs.checks import check_survived

pytestmark = pytest.mark.chaos

SCRIPT = Path(__file__).with_name("demanding.py")
ONE = "--set parallel.replicas=1"


def run_with(folder, quirks, options="", **kwargs):
    folder.mkdir(exist_ok=True)
    (folder / "records.bin").write_bytes(bytes(random.Random(0).choices(range(50), k=24 * 48)))
    return run_script(folder, options, SCRIPT, folder, quirks, **kwargs)


def entries(run, event):
    return [each for each in run.journal if each["event"] == event]


def check_halted(run, checkpoint, *words):
    """The job has saved and halted, says these words, and blames no device."""
    assert (run.exit_code, run.summary["outcome"]) == (3, "halted"), run.output
    for each in ("the job's code or data, and not a GPU", *words):
        assert each in run.output, run.output
    assert "everstep/trainer" not in run.output and "concurrent/futures" not in run.output
    assert not entries(run, "failure") and not entries(run, "quarantined")
    assert [each["step"] for each in entries(run, "checkpoint")][-1:] == checkpoint
    assert len(run.steps) == (checkpoint[0] + 1 if checkpoint else 0)


@pytest.fixture(scope="module")
def oracle(tmp_path_factory):
    """One process, whose loss is torch's cross_entropy with its own ignore_index."""
    return run_with(tmp_path_factory.mktemp("oracle"), "torch-loss", ONE)


def test_masks_crops_hiccups_and_slowness_change_no_loss(tmp_path, oracle):
    run = run_with(
        tmp_path,
        "hiccup callback-hiccup slow-shard slow-callback",
        "--set parallel.tensor=2 --set health.report_seconds=0.1",
        faults=[kill(6, "backward", 1, 1)],
        patches=[warn_at_once],
    )
    check_survived(run, oracle, tolerance=1e-9, failures=1)
    valid = [[each["valid_loss"] for each in one.steps] for one in (run, oracle)]
    assert valid[0] == pytest.approx(valid[1], abs=1e-9)
    assert {each["tokens"] for each in run.steps} == {4 * 11}
    # Steps 0 and 8 have the same records, in two epochs.
    assert run.steps[0]["sample_digest"] != run.steps[8]["sample_digest"]
    found = [(each["step"], each["action"], each["device"]) for each in run.summary["anomalies"]]
    assert found == [(1, "continue", None), (2, "redo", None)]
    for words in (
        "WARNING: step 2 failed once, and will be run again: reading the training data raised",
        "WARNING: after step 1, the callback raised",
        "has been waiting for the data of step",
        "has been running the callback of step 4",
        *(f"{how} step {step}\n" for how in ("printed in", "logged:") for step in range(9)),
    ):
        assert words in run.output, run.output
    assert run.summary["ledger"]["waiting_for_data"] > 0 < run.summary["ledger"]["running_callback"]


def test_a_sample_that_raises_halts_after_two_attempts_and_can_be_skipped(tmp_path):
    run = run_with(tmp_path, "sample-raises", "--set train.steps=6")
    words = ("step 5 failed again on another replica", "in __getitem__", "sample 21 of the data")
    check_halted(run, [4], "ValueError: record 21 cannot be parsed", *words)
    # Its own replica reads it, and then both do.
    readers = (tmp_path / "sample-raises").read_text().split()
    assert (len(readers), len(set(readers))) == (3, 2)
    skip = re.search(r"--set 'data.leave_out=\[5\]'", run.output)[0].replace("'", "")
    resumed = run_with(tmp_path, "sample-raises", f"--set train.steps=6 {skip}")
    assert resumed.exit_code == 0, resumed.output
    assert [each["generation"] for each in resumed.steps] == [1] * 5 + [2]


STAGES = f"{ONE} --set parallel.pipeline=2"
BUGS = [
    (
        "bad-label",
        f"{ONE} --set parallel.tensor=2",
        [4],
        "sample 21 has label -1 at position 7 (the label -100 means no loss), but model.vocab_size",
    ),
    ("loss-raises", STAGES, [4], "given the microbatch of samples 20, 21, raised"),
    ("callback-raises", "", [4], "the callback of step 4 failed again on another worker"),
    ("own-generator", STAGES, [4], "node0/0, node0/1 must train on the same samples"),
    ("loss-raises-early", "--set parallel.pipeline=2", [4], "KeyError: 'position_ids'"),
    ("loss-raises-early torch-loss", "--set parallel.tensor=2", [4], "data.leave_out=[5]"),
    ("loss-raises", "--set parallel.context=2", [4], "ZeroDivisionError"),
    ("sample-raises", "--set parallel.replicas=4 --set parallel.context=2", [4], "another replica"),
    ("sample-raises", "--set train.shard_optimizer=true", [4], "record 21"),
    ("bad-label", "--set parallel.pipeline=2", [4], "sample 21 has label -1"),
    ("validation-raises", "", [], "train.valid_every=null"),
    ("stuck-shard", "--set health.data_timeout_seconds=3", [4], "in __getitem__\n    threading"),
    ("stuck-callback", "--set health.callback_timeout_seconds=3", [4], "in on_step\n    threading"),
]


@pytest.mark.parametrize(
    ("quirk", "options", "checkpoint", "words"),
    BUGS,
    ids=[each[0] for each in BUGS],
)
def test_a_bug_halts_the_job_with_a_checkpoint(tmp_path, quirk, options, checkpoint, words):
    check_halted(run_with(tmp_path, quirk, options), checkpoint, words)


def test_a_worker_that_alone_cannot_read_is_replaced(tmp_path, oracle):
    run = run_with(tmp_path, "stale-file", patches=[retry_once])
    check_survived(run, oracle, tolerance=1e-9, failures=1)
    (failure,) = entries(run, "failure")
    assert (failure["device"], failure["severity"]) == ("node0/0", "transient")
    assert "Stale file handle" in failure["evidence"]


def test_nothing_is_read_beside_a_loss_that_seeds_the_global_generators(tmp_path):
    run = run_with(tmp_path, "seeded-loss signal-handler", f"{ONE} --set train.steps=3")
    assert run.exit_code == 0 and "so no data is read ahead" in run.output, run.output
    (log,) = (run.directory / "logs").glob("node0-0*.log")
    after_step_0 = log.read_text().partition("logged: step 0")[2]
    assert re.findall(r"read (\d+)", after_step_0)[:4] == ["4", "5", "6", "7"]


@pytest.mark.parametrize(("quirk", "saved"), [("sample-aborts", [4]), ("all-abort", [])])
def test_an_abort_that_repeats_halts_the_job_and_saves_what_survives(tmp_path, quirk, saved):
    run = run_with(tmp_path, quirk, "--set parallel.replicas=4" if saved else "")
    assert (run.exit_code, run.summary["outcome"]) == (3, "halted"), run.output
    assert "past step 5" in run.output and "SIGABRT" in run.output
    assert len(entries(run, "attempt_failed")) <= 3 and not entries(run, "quarantined")
    assert [each["step"] for each in entries(run, "checkpoint")] == saved
