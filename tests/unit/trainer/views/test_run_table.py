"""`everstep status` for several runs, or for a window."""

import json

import pytest

from everstep.elastic.run_files import cached_stats
from everstep.elastic.run_files.cache_file import cache_path
from everstep.elastic.store.job_clock import HostClocks
from everstep.trainer.cli.window import start_of_window
from everstep.trainer.views.status import StatusReader
from tests.support.cli import call
from tests.unit.trainer.views.scripted_runs import ScriptedRun

DAY = 86_400


def begun(run_dir, days_ago=1, **options):
    return (
        ScriptedRun(run_dir, HostClocks("").wall() - days_ago * DAY, **options).launch().train(20)
    )


def completed(run):
    return run.train(5).finish("completed").write()


def table(*words):
    shown = call("status", *words, "--json")
    found = json.loads(shown.stdout)
    assert found["exit_code"] == shown.exit_code
    return found


@pytest.fixture
def week(tmp_path):
    """Two runs lose the host dgx7 under different node numbers, and the third is killed whole."""
    llama = begun(tmp_path / "llama/run", hosts=("dgx1", "dgx7", "dgx2", "dgx3"))
    llama.fail(1, "node_lost").wait(120).ready(1).recover().train(9)
    llama.fail(0).ready(0).recover()
    qwen = begun(tmp_path / "qwen", hosts=("dgx7", "dgx4", "dgx5", "dgx6"))
    qwen.fail(0).ready(0).recover()
    moe = begun(tmp_path / "moe").wait(600).launch(resume_step=12)
    for run in llama, qwen, moe:
        completed(run)
    return sorted(tmp_path.iterdir())


def test_the_host_that_two_runs_lost_comes_first_and_the_kill_is_counted(week):
    found = table(*week, "--since", "7d")
    failures = {run["name"]: round(run["lost_gpu_hours"]["failures"]) for run in found["runs"]}
    assert failures == {"llama": 170, "moe": 710, "qwen": 25}
    assert [(it["host"], round(it["gpu_hours"]), it["gpus"]) for it in found["hosts"]] == [
        ("dgx7", 170, ["GPU-of-dgx7"]),
        ("dgx1", 25, ["GPU-of-dgx1"]),
    ]
    assert [(it["run"], it["kind"]) for it in found["without_host"]] == [("moe", "killed")]
    assert found["exit_code"] == 0


def test_the_text_cuts_off_nothing_however_narrow_the_output(week, monkeypatch):
    monkeypatch.setenv("COLUMNS", "20")
    lines = call("status", *week).stdout.splitlines()
    assert lines[3].split() == ["moe", "none", "completed", "17", "1", "710.0", "0", "0"]
    first = lines.index("Hosts, the costliest first") + 1
    assert lines[first].startswith("dgx7: 2 incidents, 170.0 GPU-hours, in ")
    assert lines[first + 1].startswith("  whole node: 1 incident, 145.0 GPU-hours, last at ")
    assert lines[first + 2].startswith("  GPU-of-dgx7: 1 incident, 25.0 GPU-hours, last at ")
    assert lines[-1] == "With no host to blame: 1 incident, 710.0 GPU-hours (killed)"
    assert "processes were killed" in call("status", *week, "-v").stdout


def test_a_window_leaves_out_older_incidents(week):
    found = table(*week, "--since", "2h")
    assert [run["incidents"] for run in found["runs"]] == [0, 0, 0]
    assert found["hosts"] == found["without_host"] == []


def test_injected_faults_and_errors_of_the_script_blame_no_host(tmp_path):
    run = begun(tmp_path).fail(1, fault=1).ready(1).recover().train(5).wait(5)
    run.add("script_error", generation=2, step=25, member="node0/0#1", error="see https://u:pw@x/")
    found = table(completed(run.quiesce().recover()), "--since", "7d")
    assert found["hosts"] == []
    assert [(it["host"], it["fault"]) for it in found["injected"]] == [("b", 1)]
    (error,) = found["without_host"]
    assert (error["kind"], round(error["gpu_hours"])) == ("exception", 25)
    assert "pw" not in error["cause"]


def test_corrected_nans_count_for_their_gpu_and_host(tmp_path):
    run = begun(tmp_path / "llama")
    run.add("workers_ready", node=1, ready=["node1/0#1"], host="b", gpus={"node1/0": "GPU-7"})
    for _ in range(3):
        found = {"kind": "nan", "diagnosis": "transient", "action": "redo", "device": "node1/0"}
        run.add("anomaly", step=run.step, diagnosed_at=run.at, **found).train(1)
    completed(run)
    text = call("status", run.dir, "--since", "7d").output
    assert "b: 3 incidents, 0 GPU-hours, in llama\n  GPU-7: 3 incidents" in text


def test_hosts_that_fail_together_share_the_cost_but_a_bystander_does_not(tmp_path):
    run = begun(tmp_path).fail(1, "node_lost").fail_too(2, "node_lost")
    run.fail_too(0, "process_exit").ready(0).ready(1).ready(2).recover()
    hosts = table(completed(run), "--since", "7d")["hosts"]
    assert [(it["host"], it["gpu_hours"]) for it in hosts] == [("b", 12.5), ("c", 12.5)]


def test_the_most_urgent_run_comes_first_and_gives_the_exit_code(tmp_path):
    done = completed(begun(tmp_path / "done"))
    halted = begun(tmp_path / "halted").finish("halted").write()
    silent = begun(tmp_path / "silent").write()
    assert [run["name"] for run in table(done, halted)["runs"]] == ["halted", "done"]
    assert [table(done, other)["exit_code"] for other in (halted, silent)] == [3, 4]
    assert "halted: Needed now." in call("status", done, halted).stdout


def test_a_stray_file_or_folder_gets_a_note_and_raises_no_alarm(tmp_path):
    completed(begun(tmp_path / "done"))
    (tmp_path / "job.yaml").touch()
    (tmp_path / "plots").mkdir()
    shown = call("status", *sorted(tmp_path.iterdir()))
    assert shown.exit_code == 0
    assert f"has a history: {tmp_path}/job.yaml, {tmp_path}/plots" in shown.stdout


def test_a_run_that_cannot_be_read_gets_a_row_and_hides_no_other(tmp_path):
    done = completed(begun(tmp_path / "done"))
    newer = begun(tmp_path / "newer", format=99).write()
    (tmp_path / "blocked/journal.jsonl").mkdir(parents=True)
    runs = done, newer, tmp_path / "blocked", tmp_path / "misspelled"
    errors = {run["name"]: run["error"] for run in table(*runs)["runs"]}
    assert errors["done"] is None and "format 99" in errors["newer"]
    assert "Is a directory" in errors["blocked"] and "No such file" in errors["misspelled"]
    shown = call("status", *runs)
    assert shown.exit_code == 2 and "misspelled cannot be read: " in shown.stdout


def test_a_run_that_is_named_twice_counts_once(tmp_path):
    run_dir = completed(begun(tmp_path / "llama/run"))
    (tmp_path / "latest").symlink_to(run_dir)
    assert len(table(run_dir, run_dir.parent, tmp_path / "latest")["runs"]) == 1


def test_runs_of_the_same_name_are_told_apart(tmp_path):
    unnamed = [completed(begun(tmp_path / user / "gpt/run")) for user in ("ann", "bob")]
    named = [completed(begun(tmp_path / folder, job="moe")) for folder in ("x", "y")]
    names = [run["name"] for run in table(*unnamed, *named)["runs"]]
    assert names == ["ann/gpt", "bob/gpt", "moe (x)", "moe (y)"]


@pytest.mark.parametrize(
    ("words", "problem"),
    [
        ("done --since 7", "is neither a length nor a date"),
        ("done --since=-1d", "is neither a length nor a date"),
        ("done --since 0d", "is not in the past"),
        ("done --since 2999-01-01", "is not in the past"),
        ("done --since 7d --watch", "--watch follows one job"),
        ("done done --set job=x", "--set applies to a job file"),
        ("job.yaml --since 7d", "A job file has no history"),
    ],
)
def test_what_the_table_cannot_do_is_refused(tmp_path, monkeypatch, words, problem):
    monkeypatch.chdir(tmp_path)
    completed(begun(tmp_path / "done"))
    (tmp_path / "job.yaml").touch()
    shown = call("status", *words.split())
    assert shown.exit_code == 2 and problem in shown.stderr


@pytest.mark.parametrize(
    ("since", "start"),
    [("90m", 10 * DAY - 5400), ("1.5d", 8.5 * DAY), ("9w", 0), ("1970-01-02T01:00", DAY + 3600)],
)
def test_a_window_begins_some_time_ago_or_at_a_date_in_utc(since, start):
    assert start_of_window(since, 10 * DAY) == start


def test_a_reader_who_may_not_write_into_a_run_reads_it_only_once(tmp_path, monkeypatch):
    monkeypatch.setattr(cached_stats, "WORTH_BYTES", 0)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "home"))
    run_dir = completed(begun(tmp_path / "gpt").fail(1).recover(without=[1]))
    # Unlike permissions, this also stops root.
    cache_path(run_dir, "figures").mkdir()
    first = table(run_dir, "--since", "7d")
    size = sum(path.stat().st_size for path in run_dir.glob("*.jsonl"))
    assert StatusReader(run_dir).stats.cached_bytes == size
    assert table(run_dir, "--since", "7d")["hosts"] == first["hosts"]
