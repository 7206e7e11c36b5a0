"""Directories have one owner, are the same for all processes of a job, and may be renamed."""

import asyncio
import shutil
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import replace

import pytest
from builders import DEMO

from everstep.elastic.checkpoint import owner
from everstep.elastic.checkpoint.owner import FolderTaken, Owner
from everstep.elastic.launch.same_job import check_folders, check_settings
from everstep.elastic.launch.stored_job import OtherJob
from everstep.elastic.run_files.lines import LineFile
from everstep.elastic.run_files.moved_dir import FollowedDir
from everstep.elastic.store.memory import MemoryStore
from everstep.trainer.config.file import load
from everstep.trainer.launch.process_role import Role
from everstep.trainer.launch.starting.run_spec import run_spec
from tests.e2e.torchrun.jobs import until


def spec(run_dir, *settings):
    return run_spec(load(DEMO, settings), (), run_dir, Role(), None)


@pytest.mark.parametrize("folder", ["{}", "{}/not/yet"])
def test_of_jobs_that_come_at_once_one_gets_the_folder(tmp_path, monkeypatch, folder):
    monkeypatch.setattr(owner, "RENEW_SECONDS", 0.05)
    monkeypatch.setattr(owner, "STALE", 1000)

    def claim(name):
        mine = Owner(folder.format(tmp_path), name, name)
        with suppress(FolderTaken):
            mine.claim(print)
            held.enter_context(mine.renewed())
            return True
        mine.remove()
        return False

    with ExitStack() as held, ThreadPoolExecutor(5) as pool:
        assert sum(pool.map(claim, "cadbe")) == 1


def test_a_killed_job_is_waited_for_by_others_and_not_by_itself(tmp_path, monkeypatch):
    monkeypatch.setattr(owner, "RENEW_SECONDS", 0.01)
    said = []
    for name in ("first", "first", "second"):
        Owner(str(tmp_path), name, name).claim(said.append)
    assert len(said) == 1 and [each.name for each in tmp_path.iterdir()] == ["second.owner"]


@pytest.mark.parametrize(("unmounted", "setting"), [("run", "--run-dir"), ("saved", "location")])
def test_the_same_path_is_not_the_same_folder(tmp_path, monkeypatch, unmounted, setting):
    monkeypatch.setattr(owner, "RENEW_SECONDS", 0.01)
    run = spec(
        tmp_path / "run", f"checkpoint.location={tmp_path / 'saved'}", "checkpoint.every_steps=5"
    )

    (tmp_path / unmounted).mkdir()

    async def join():
        store = MemoryStore()
        first, second = [await check_folders(store, run, with_files=True) for _ in range(2)]
        assert first == second and len(first) == 2
        (tmp_path / unmounted).rename(tmp_path / "elsewhere")
        if unmounted == "run":
            await check_folders(store, run, with_files=False)
        with pytest.raises(OtherJob, match=f"{setting}: This process does not see.*everstep stop"):
            await check_folders(store, run, with_files=True)

    asyncio.run(join())


def test_settings_that_differ_are_named_and_new_ones_are_none(tmp_path):
    run, other = (spec(tmp_path, f"health.max_recoveries={number}") for number in (5, 7))

    async def join():
        store = MemoryStore()
        older = run.payload.replace(',"network":null', "")
        assert older != run.payload
        await check_settings(store, replace(run, payload=older))
        await check_settings(store, run)
        await check_settings(store, other)

    with pytest.raises(OtherJob) as refusal:
        asyncio.run(join())
    named = "health.max_recoveries: the job has 5, but this process has 7"
    assert all(each in str(refusal.value) for each in (named, "everstep stop"))


def test_a_directory_is_followed_when_it_is_renamed_and_made_anew_when_it_is_removed(tmp_path):
    run, second, third = (tmp_path / name for name in ("run", "second", "third"))
    journal = LineFile(run / "journal.jsonl", FollowedDir(run).open_file)
    journal.append(b"0\n")
    shutil.rmtree(run)
    journal.append(b"1\n")
    run.rename(second)
    (run / "checkpoints").mkdir(parents=True)
    (run / "checkpoints" / "share").touch()
    journal.append(b"2\n")
    second.rename(third)
    journal.append(b"3\n")
    assert run.resolve() == third and (third / "journal.jsonl").read_text() == "1\n2\n3\n"
    assert {each.name for each in third.rglob("*")} == {"journal.jsonl", "checkpoints", "share"}


def test_two_controllers_take_over_the_folder_of_a_killed_job(tmp_path) -> None:
    Owner(str(tmp_path), "killed", "job a").write("holds")
    ours = Owner(str(tmp_path), "ours", "job a")
    # While the second one waits, the first one is done.
    ours.claim(lambda _: ours.claim(print))
    assert [each.name for each in tmp_path.iterdir()] == ["ours.owner"]


def test_users_file_is_not_taken_for_a_dead_owners(tmp_path):
    (tmp_path / "project.owner").write_text("alice")
    Owner(str(tmp_path), "run", "a job").claim(pytest.fail)
    assert (tmp_path / "project.owner").read_text() == "alice"


def test_users_link_in_place_of_a_renamed_run_stays(tmp_path):
    run = tmp_path / "run"
    journal = LineFile(run / "journal.jsonl", FollowedDir(run).open_file)
    journal.append(b"{}\n")
    run.rename(tmp_path / "renamed")
    run.symlink_to(tmp_path)
    journal.append(b"{}\n")
    assert run.readlink() == tmp_path


def test_a_folder_is_locked_before_it_exists_and_the_lock_then_moves_in(tmp_path, monkeypatch):
    monkeypatch.setattr(owner, "RENEW_SECONDS", 0.05)
    monkeypatch.setattr(owner, "STALE", 1000)
    save = tmp_path / "sweep/first"
    mine = Owner(str(save), "mine", "my job")
    rival = Owner(str(save), "rival", "another job")
    mine.claim(pytest.fail)
    assert not save.parent.exists()

    with mine.renewed():
        for made in tmp_path, save.parent, save:
            made.mkdir(exist_ok=True)
            with pytest.raises(FolderTaken, match="in use by my job"):
                rival.claim(print)
            rival.remove()
            sibling = Owner(str(tmp_path / "sweep/second"), "sibling", "a sibling")
            sibling.claim(pytest.fail)
            sibling.remove()
        until(lambda: (save / "mine.owner").exists())
    mine.remove()
    assert {*tmp_path.rglob("*")} == {save.parent, save}


def test_a_node_must_see_the_folder_in_which_the_script_will_make_its_save(tmp_path, monkeypatch):
    monkeypatch.setattr(owner, "RENEW_SECONDS", 0.01)
    (mount := tmp_path / "mount").mkdir()
    run = spec(tmp_path, f"checkpoint.location={mount / 'saved'}", "checkpoint.every_steps=5")

    async def join():
        store = MemoryStore()
        for _ in range(2):
            assert await check_folders(store, run, with_files=False)
        assert not (mount / "saved").exists()
        mount.rename(tmp_path / "elsewhere")
        mount.mkdir()
        with pytest.raises(OtherJob, match="This process does not see"):
            await check_folders(store, run, with_files=False)

    asyncio.run(join())
