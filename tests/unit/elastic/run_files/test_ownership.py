"""everstep deletes and replaces only its own files, and knows those of every release."""

import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from everstep.elastic.metrics.targets import write_target
from everstep.elastic.run_files import ownership
from everstep.elastic.run_files.earlier_run import read_earlier
from everstep.elastic.run_files.lines import read_summary
from everstep.elastic.run_files.ownership import ForeignFile, clear_for_demo
from everstep.elastic.run_files.run_dir import (
    INPUTS,
    JOURNAL,
    check_usable,
    claim,
    held,
    read_inputs,
    release,
    reopen,
    set_aside,
    write_missing,
)
from everstep.elastic.run_files.trained import TrainedFile

RELEASED = Path(__file__).parents[3] / "released"
RUNS = sorted(path.parent for path in RELEASED.rglob(JOURNAL))
FROZEN = RELEASED / "1b928f8/runs/frozen"
WRITTEN = (*INPUTS, "code.zip")
NEEDED = (*WRITTEN, JOURNAL, "steps.jsonl", "summary.json", "trained.json", "launcher.lock")
BESIDE = (
    "logs/slurm-1.out",
    "logs/errors.log",
    "logs/agent0.log",
    "logs/node0.log",
    "logs/tensorboard/events.out",
    "batches/0.json",
    "injected/noise.yaml",
    "prometheus/agent0.json",
    "figures-of-paper.cache",
    "metrics.val.cache",
)
CONFIG = {"config.yaml": b"cluster:\n  devices_per_node: 8\n"}


def plant(folder, *names):
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text('{"mine": 1}\n')


def contents(folder):
    files = (path for path in folder.rglob("*") if path.is_file())
    return {str(path.relative_to(folder)): path.read_bytes() for path in files}


def start_in_every_way(folder):
    with held(folder):
        claim(folder)
        reopen(folder)
        write_missing(folder, CONFIG)
        TrainedFile(folder).remove()
        release(folder, had_logs=True)


def test_no_start_changes_a_users_file(tmp_path):
    plant(tmp_path, *BESIDE, *set(NEEDED) - {JOURNAL})
    before = contents(tmp_path)
    start_in_every_way(tmp_path)
    with pytest.raises(ForeignFile):
        write_target(tmp_path, "agent0", "agent", "host", 1)
    assert contents(tmp_path) == before
    assert not read_inputs(tmp_path)


@pytest.mark.parametrize("name", NEEDED)
def test_users_file_in_the_way_is_refused_with_the_remedy(tmp_path, name):
    plant(tmp_path, name)
    with pytest.raises(ForeignFile, match=f"has {name}, .* --run-dir {tmp_path}/run,"):
        check_usable(tmp_path, WRITTEN)


def test_files_that_the_job_does_not_need_are_no_obstacle(tmp_path):
    plant(tmp_path, *BESIDE, "model.json", "faults.yaml", "checkpoints/iter_0000001/common.pt")
    check_usable(tmp_path, ["config.yaml", "code.zip"])


def test_failed_start_is_cleared_but_its_log_folder_stays(tmp_path):
    write_missing(tmp_path, CONFIG | {"faults.yaml": b"- kind: sigkill\n"})
    write_target(tmp_path, "agent0", "agent", "host", 1)
    plant(tmp_path, "logs/node0-1.0.log", "logs/loggers/000000.jsonl", "injected/10001.waits")
    check_usable(tmp_path, WRITTEN)
    claim(tmp_path)
    assert list(tmp_path.rglob("*")) == [tmp_path / "logs"]


def test_edited_copy_of_another_runs_settings_is_the_users(tmp_path):
    copy = ownership.signed(CONFIG["config.yaml"]).replace(b": 8", b": 4", 1)
    for text in copy, (FROZEN / "config.yaml").read_bytes():
        (tmp_path / "config.yaml").write_bytes(text)
        assert not ownership.is_ours(tmp_path, "config.yaml")


def test_links_and_their_targets_stay(tmp_path):
    other = shutil.copytree(FROZEN, tmp_path / "other")
    plant(other, "logs/node0-0.0.log")
    before = contents(other)
    (run := tmp_path / "run").mkdir()
    links = {"logs": "logs", "model.json": "model.json", "config.yaml": "gone"}
    for name, target in (links | {"launcher.lock": "summary.json"}).items():
        (run / name).symlink_to(other / target)
    start_in_every_way(run)
    assert [path.is_symlink() for path in run.iterdir()] == [True] * 4
    assert contents(other) == before


@pytest.mark.parametrize("run", RUNS, ids=lambda run: str(run.relative_to(RELEASED)))
def test_runs_of_earlier_releases_are_ours(run):
    assert not ownership.foreign(run, NEEDED)


def test_files_added_to_a_run_survive_its_resume(tmp_path):
    run = shutil.copytree(FROZEN, tmp_path / "run")
    reopen(run)
    write_missing(run, CONFIG)
    plant(run, "summary.json", "trained.json", "model.json")
    (run / "faults.yaml").write_text("- kind: sigkill\n")
    before = contents(run)
    check_usable(run, CONFIG)
    reopen(run)
    assert contents(run).keys() == before.keys() - {"config.yaml"}
    with pytest.raises(ForeignFile, match="Move it out"):
        check_usable(run, ["faults.yaml"])


def test_node_is_not_refused_while_another_writes_the_first_files(tmp_path):
    def write():
        for _ in range(200):
            write_missing(tmp_path, CONFIG)
            reopen(tmp_path)

    with ThreadPoolExecutor() as pool:
        writing = pool.submit(write)
        while not writing.done():
            check_usable(tmp_path, WRITTEN)
        writing.result()


def test_demo_refuses_a_users_run_of_the_same_name(tmp_path):
    run = shutil.copytree(FROZEN, tmp_path / "demo")
    shutil.copytree(FROZEN, tmp_path / "demo-reference")
    with pytest.raises(ForeignFile, match="another --runs"):
        clear_for_demo(run)
    assert contents(run) == contents(FROZEN)


def test_demo_refuses_a_users_run_in_a_directory_that_was_emptied_after_a_demo(tmp_path):
    clear_for_demo(tmp_path)
    for visible in tmp_path.glob("[!.]*"):
        visible.unlink()
    shutil.copytree(FROZEN, tmp_path, dirs_exist_ok=True)
    with pytest.raises(ForeignFile, match="another --runs"):
        clear_for_demo(tmp_path)


def test_demo_replaces_its_own_run_and_keeps_the_users_files(tmp_path):
    run = tmp_path / "demo"
    run.mkdir()
    clear_for_demo(run)
    mine = {"checkpoints/notes.txt", "logs/mine.log"}
    plant(shutil.copytree(FROZEN, run, dirs_exist_ok=True), *mine)
    (run / "checkpoints/iter_0000006/tokenizer").mkdir(parents=True)
    clear_for_demo(run)
    assert contents(run).keys() == mine | {ownership.DEMO_MARK}
    assert not (run / "checkpoints/iter_0000006").exists()


def test_settings_that_a_script_dumps_at_every_start_are_kept_once(tmp_path):
    plant(tmp_path, "config.yaml")
    assert not set_aside(tmp_path, CONFIG)
    run = shutil.copytree(FROZEN, tmp_path / "run")
    for text in "lr: 1", "lr: 1", "lr: 2":
        (run / "config.yaml").write_text(text)
        assert set_aside(run, CONFIG)
        check_usable(run, CONFIG)
    assert sorted(it.read_text() for it in run.glob("config.*")) == ["lr: 1", "lr: 2"]


def test_a_users_files_say_nothing_about_the_run(tmp_path):
    run = shutil.copytree(FROZEN, tmp_path / "run")
    completed = read_earlier(run).completed
    (run / "config.yaml").write_text("megatron: /opt/Megatron-LM")
    other = "saved" if completed else "completed"
    (run / "summary.json").write_text(f'{{"outcome": "{other}"}}')
    assert (read_earlier(run).config, read_earlier(run).completed) == ({}, completed)
    plant(run, "summary.json")
    assert not read_summary(run)
