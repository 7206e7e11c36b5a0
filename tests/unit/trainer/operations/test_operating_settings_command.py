"""`everstep update` of operating settings, from the command to the next launch."""

import ast
import os
import re
import stat
from pathlib import Path
from types import SimpleNamespace

import pytest

from everstep.elastic.config.operating import COMMAND, OPERATING
from everstep.elastic.launch import requests
from everstep.elastic.protocol.keys import decode, encode, job_prefix, key_of
from everstep.elastic.protocol.messages import DrainRequested, StopRequested
from everstep.elastic.protocol.updates import SettingsChanged, SettingsRequested, UpdateRequested
from everstep.elastic.run_files.earlier_run import EarlierRun
from everstep.elastic.run_files.run_dir import put_command_aside
from everstep.elastic.run_files.secret_files import placeholder_of, revealed_command
from everstep.trainer.config.run import RunConfig
from everstep.trainer.config.schema import all_settings
from everstep.trainer.config.updated import BY_USER, with_settings
from everstep.trainer.launch.resuming.history import History
from everstep.trainer.launch.resuming.kept_settings import SET_ANEW, with_operating
from everstep.trainer.launch.resuming.start import StartingPoint
from everstep.trainer.operations.settings import asked_settings
from everstep.trainer.script.libraries import WORKER_FOLDERS

ROOT = Path(__file__).parents[4]
PAGER = "curl https://example.invalid/a-made-up-token"
CONFIG = RunConfig.model_validate(
    {
        "script": {"path": "train.py", "world_size": 1},
        "train": {"steps": 10, "global_batch_size": 2, "micro_batch_size": 1, "seq_length": 8},
    }
)


def asked(*overrides, **operating):
    stats = SimpleNamespace(updated={}, flags=SimpleNamespace(operating=operating))
    return asked_settings(SimpleNamespace(config=CONFIG, stats=stats, run_dir="run"), overrides)


def test_operating_settings_are_typed_and_told_from_those_that_restart_the_ranks():
    given = "rerun.on_undecided=exit", "health.data_timeout_seconds=1e3", f"{COMMAND}={PAGER}"
    assert asked(*given, "megatron.warm_up=script") == {
        "rerun.on_undecided": "exit",
        "health.data_timeout_seconds": 1000.0,
        COMMAND: PAGER,
    }


@pytest.mark.parametrize(
    ("override", "remedy"),
    [
        ("cluster.spare_devices=1", "`everstep resume run --set cluster.spare_devices=...`"),
        ("megatron.protection=restarts", "needs a new launch"),
        ("train.steps=5", "follows from --train-iters"),
        ("spike.treshold=5", "Did you mean spike.threshold?"),
        ("rerun.on_correct_result=rollback", "needs checkpoints"),
        ("health.progress_floor_seconds=9000", "health.progress_initial_seconds"),
    ],
)
def test_a_change_that_the_job_cannot_take_is_refused_with_its_remedy(override, remedy):
    with pytest.raises(ValueError, match=re.escape(remedy)):
        asked(override)


def test_a_change_is_checked_against_earlier_ones():
    assert asked("health.progress_floor_seconds=9000", **{"health.progress_initial_seconds": 1e4})


ONLY_AT_A_LAUNCH_OR_END = {
    # The job has halted or was refused, so `everstep resume --set` applies these.
    ("elastic/controller/policy/plain_command.py", "megatron.protection"),
    ("elastic/controller/policy/table.py", "cluster.network"),
    ("elastic/controller/workers/start.py", "cluster.start_timeout_seconds"),
    ("trainer/base/accelerators.py", "cluster.start_timeout_seconds"),
    ("trainer/worker/command_guard.py", "megatron.protection"),
    ("trainer/worker/standby.py", "megatron.protection"),
}


def test_every_setting_that_a_running_job_advises_can_be_updated():
    names = "|".join(re.escape(setting.name) for setting in all_settings() if "." in setting.name)
    advice = re.compile(rf"\b(?:[Ss]et|[Rr]aise|[Ll]ower|try) ({names})\b(=restarts)?")
    parts = "agent", "controller", "leader", "planning", "protocol", "run_files", "snapshots"
    folders = *(f"elastic/{it}" for it in parts), "health"
    folders += tuple(f"trainer/{it}" for it in (*WORKER_FOLDERS, "model"))
    files = [path for folder in folders for path in (ROOT / folder).rglob("*.py")]
    files += ROOT / "trainer/views/event_text.py", ROOT / "trainer/operations/save.py"
    fixed = set()
    for path in files:
        if not re.search(names, text := path.read_text()):
            continue
        nodes = list(ast.walk(ast.parse(text)))
        docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
        texts = (it.value for it in nodes if isinstance(it, ast.Constant) and it not in docstrings)
        said = (it for it in texts if isinstance(it, str) and "aunched with" not in it)
        for name, is_off in (found for it in said for found in advice.findall(it)):
            if is_off or name not in (*OPERATING, *BY_USER):
                fixed.add((str(path.relative_to(ROOT)), name))
    assert fixed <= ONLY_AT_A_LAUNCH_OR_END


# The way to the job.


def test_the_store_gets_no_command_and_keeps_updates_from_those_who_may_only_stop(tmp_path):
    request = SettingsRequested("a", {COMMAND: PAGER})
    stored = requests.for_store(request, tmp_path)
    assert PAGER not in str(stored) and revealed_command(stored.values[COMMAND], tmp_path) == PAGER
    assert [stat.S_IMODE(it.stat().st_mode) for it in tmp_path.iterdir()] == [0o600]
    for update in request, UpdateRequested("b"):
        assert not key_of("job", update).startswith(f"{job_prefix('job')}requests/")


def test_a_key_of_those_who_may_only_stop_holds_no_message_but_its_own():
    prefix = f"{job_prefix('job')}requests/"
    update = SettingsRequested("a", {COMMAND: PAGER})
    changed = SettingsChanged()
    values = *map(encode, (update, UpdateRequested("a"), changed)), b"no message", b"x"
    for name in "x", "stop", "update/a":
        assert [decode("job", prefix + name, value) for value in values] == [None] * 5
    for message in update, changed, StopRequested("asked"), DrainRequested(1, "repair"):
        assert decode("job", key_of("job", message), encode(message)) == message


def test_only_the_group_may_read_a_command_on_its_way_to_another_users_job(tmp_path):
    tmp_path.chmod(0o2775)
    waits = requests.hand_in(tmp_path, SettingsRequested("a", {COMMAND: PAGER}))
    assert stat.S_IMODE(waits.stat().st_mode) == 0o640


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
@pytest.mark.parametrize(("mode", "is_taken"), [(0o2775, True), (0o777, False), (0o1777, False)])
@pytest.mark.parametrize("update", [SettingsRequested("a", {COMMAND: PAGER}), UpdateRequested("a")])
def test_a_directory_that_all_may_write_lets_no_outsider_update(tmp_path, update, mode, is_taken):
    tmp_path.chmod(mode)
    waits = requests.hand_in(tmp_path, update)
    assert requests.waiting(tmp_path) == [(waits, update)]
    os.chown(waits, 54321, 54321)
    ((_, found),) = requests.waiting(tmp_path)
    assert found == update if is_taken else "uid 54321 has sent it" in found.problem


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_a_folder_of_requests_that_a_outsider_owns_lets_only_the_group_update(tmp_path):
    waits = requests.hand_in(tmp_path, update := UpdateRequested("a"))
    os.chown(waits.parent, 1, 1)
    assert requests.waiting(tmp_path) == [(waits, update)]
    os.chown(waits, 1, 1)
    assert "daemon has sent it" in requests.waiting(tmp_path)[0][1].problem


@pytest.mark.parametrize("put", [os.symlink, os.link, os.rename])
def test_this_users_other_files_cannot_stand_for_a_placeholder(tmp_path, put):
    placeholder = put_command_aside(tmp_path, PAGER)
    (file,) = tmp_path.iterdir()
    file.unlink()
    (tmp_path / "log").write_text("something else")
    put(tmp_path / "log", file)
    assert revealed_command(placeholder, tmp_path) is None


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_another_users_file_cannot_change_what_a_placeholder_stands_for(tmp_path):
    placeholder = put_command_aside(tmp_path, PAGER)
    (file,) = tmp_path.iterdir()
    os.chown(file, 54321, 54321)
    assert revealed_command(placeholder, tmp_path) == PAGER
    file.write_text("something else")
    assert revealed_command(placeholder, tmp_path) is None


# The next launch.


def kept(run_dir, operating, before=(), now=(), is_relaunch=False):
    history = History()
    history.flags.operating = operating
    earlier = EarlierRun(config=with_settings(CONFIG, dict(before)).model_dump(mode="json"))
    return with_operating(
        StartingPoint(earlier), with_settings(CONFIG, dict(now)), history, run_dir, is_relaunch
    )


def test_a_launch_keeps_the_settings_that_were_not_edited_since(tmp_path):
    operating = {
        "spike.window": 8,
        "spike.patience": 9,
        COMMAND: put_command_aside(tmp_path, PAGER),
    }
    theirs = {COMMAND: "mail the-owner"}
    unreadable = {COMMAND: placeholder_of(theirs[COMMAND])}
    found = kept(tmp_path, operating, unreadable, theirs | {"spike.patience": 5})
    assert found.operating == {"spike.window": 8, COMMAND: operating[COMMAND]}
    assert found.notes == ("The run keeps its settings (spike.window=8; notify.command).",)


def test_the_settings_of_a_resume_win_over_earlier_updates_but_not_later_ones(
    tmp_path, monkeypatch
):
    monkeypatch.setenv(SET_ANEW, f"megatron.protection,{COMMAND}")
    pager = put_command_aside(tmp_path, PAGER)
    operating = {"megatron.protection": "trusted", COMMAND: pager, "spike.window": 8}
    assert kept(tmp_path, operating).operating == {"spike.window": 8}
    assert kept(tmp_path, operating, is_relaunch=True).operating == operating


def test_a_launch_does_without_settings_that_it_cannot_read_or_use(tmp_path):
    unfit = {"rerun.on_correct_result": "rollback", COMMAND: placeholder_of(PAGER)}
    found = kept(tmp_path, unfit | {"spike.window": 8})
    assert found.operating == {"spike.window": 8}
    assert sum(note.startswith("WARNING") for note in found.notes) == 2
