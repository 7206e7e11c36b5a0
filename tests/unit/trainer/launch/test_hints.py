"""What a job assumes about its script, when ranks contradict that, and what is launched then."""

import asyncio
import json
from pathlib import Path

import pytest
import yaml

from everstep.elastic.allocation.node_membership import NodeInfo, with_read_problems
from everstep.elastic.launch.joining import next_launch, started_file, stored_relaunch
from everstep.elastic.protocol.keys import encode, file_key, stop_key
from everstep.elastic.protocol.messages import Relaunch, Stop
from everstep.elastic.protocol.snapshots import SnapshotId
from everstep.elastic.protocol.updates import CheckUpdate, UpdateRequested
from everstep.elastic.run_files.earlier_run import read_config
from everstep.elastic.store.memory import MemoryStore
from everstep.trainer.config.derived_settings import (
    derived_in,
    relaunched,
    settings_of_hooks,
    with_derived_of,
    with_earlier_correction,
)
from everstep.trainer.config.earlier_releases import is_of_frozen_loop
from everstep.trainer.config.file import load, merged
from everstep.trainer.config.updated import with_settings
from everstep.trainer.inspection import update
from everstep.trainer.launch.process_role import Existing, Role
from everstep.trainer.launch.reading import earlier_corrections
from everstep.trainer.launch.reading.job_code import open_script
from everstep.trainer.launch.resuming.resume import look_at_save
from everstep.trainer.launch.starting.prepare import RunRefused, all_settings, prepare
from everstep.trainer.rank.differences import Comparison
from tests.unit.trainer.launch.launch_clock import clock  # noqa: F401
from tests.unit.trainer.launch.read_configs import DERIVED, config_of, loads, saves
from tests.unit.trainer.launch.starting_job import (
    job,  # noqa: F401
    saved,
    saved_whole,
)

TP4 = {"parallel": {"tensor": 4, "replicas": 2}}
RAMP = {"train": {"batch_ramp": [{"samples": 4, "steps": 10}]}}
RELEASED = [
    path
    for path in sorted(Path(__file__).parents[3].glob("released/**/config.yaml"))
    if not is_of_frozen_loop(yaml.safe_load(path.read_text()))
]


def differences(hinted, real, in_load=None, **plan):
    usual = {"iteration": 0, "resumes": False, "is_full_size": True, "is_guessed": False}
    comparison = Comparison(hint=config_of(hinted), **usual | plan)
    return comparison.differences(comparison.settled(merged(DERIVED, real)), in_load)


@pytest.mark.parametrize(
    ("hinted", "real", "plan"),
    [
        ({}, {}, {}),
        (saves("/runs/0601/ckpt"), saves("/runs/0602/ckpt"), {}),
        (saves("/runs/red"), saves("/runs/blue"), {"resumes": True}),
        (saves("/20261231"), saves("/20270102"), {"resumes": True, "is_guessed": True}),
        (RAMP, RAMP, {}),
        ({}, loads(folder="/save"), {}),
        (loads(folder="/save"), {}, {}),
        (loads(folder="/save"), loads(folder="/save", step=4), {"iteration": 4, "in_load": 4}),
        ({}, loads(finetune=True), {"resumes": True}),
        (loads(folder="/a", finetune=True), loads(folder="/b", finetune=True), {"in_load": 4}),
        ({}, {"train": {"global_batch_size": 4}}, {"is_full_size": False}),
        (
            {"megatron": {"why_not": {"fewer_replicas": "old words"}}},
            {"megatron": {"why_not": {"fewer_replicas": "new"}}},
            {},
        ),
    ],
)
def test_what_varies_in_a_sound_start_is_no_difference(hinted, real, plan):
    assert differences(hinted, real, **plan) == []


@pytest.mark.parametrize(
    ("hinted", "real", "plan", "says"),
    [
        ({}, TP4, {"is_full_size": False}, "parallel.tensor is 4 instead of 2"),
        (saves("/red"), saves("/blue"), {}, "--save is /blue instead of /red"),
        (saves("/red"), saves("/blue"), {"resumes": True, "is_guessed": True}, "--save is /blue"),
        (saves("/lr1"), saves("/lr3"), {"resumes": True, "is_guessed": True}, "--save is /lr3"),
        (saves("/tp2"), saves("/tp4") | TP4, {}, "--save is /tp4"),
        (saves("/gpt3"), saves("/gpt3/0601"), {}, "--save is /gpt3/0601 instead of /gpt3"),
        (loads(folder="/a"), loads(folder="/a"), {"in_load": 4}, "checkpoint of iteration 4"),
        ({}, loads(step=4), {"resumes": True, "is_guessed": True}, "--ckpt-step is 4"),
        ({}, {"megatron": {"neighbors": 8}}, {}, "megatron.neighbors is 8"),
        ({}, {"megatron": {"why_not": {"fewer_replicas": "it must not"}}}, {}, "it must not"),
    ],
)
def test_a_wrong_hint_is_named_and_its_correction_is_confirmed(hinted, real, plan, says):
    assert says in str(differences(hinted, real, **plan))
    again = relaunched(config_of(hinted), Relaunch("", json.dumps(merged(DERIVED, real))))
    assert differences(derived_in(all_settings(again)), real, **plan) == []


@pytest.mark.parametrize("path", RELEASED, ids=lambda path: path.parents[2].name)
def test_the_derived_settings_of_a_released_run_can_be_taken_over(path):
    assert with_derived_of(load(path), read_config(path.parent)) == load(path)


def test_a_correction_serves_late_nodes_and_requeues_but_no_other_command():
    config = config_of({})
    again = relaunched(config, Relaunch("", json.dumps(merged(DERIVED, TP4))))
    assert with_derived_of(config, all_settings(again)) == again
    assert with_earlier_correction(config, all_settings(again)).parallel.tensor == 4
    other = with_settings(config, {"script.arguments": ["--lr", "1"]})
    assert with_earlier_correction(other, all_settings(again)) == other


@pytest.mark.parametrize("lines", [1, 1000])
def test_an_error_with_several_lines_does_not_prevent_the_launch_without_hooks(lines):
    reason = "CUDA error" + "\n\tsome advice" * lines + "; report it"
    megatron = relaunched(config_of({}), Relaunch(reason, error=reason)).megatron
    for text in megatron.why_no_hooks, megatron.error_with_hooks:
        assert text.startswith("CUDA error") and text.endswith("; report it")


def test_a_job_gets_all_its_settings_back_with_its_hooks(job):  # noqa: F811
    config = job.config("rerun.on_correct_result=rollback", "parallel.min_replicas=2")
    plain = relaunched(config, Relaunch("it fails", error="it fails"))
    request = Relaunch("it has saved", settings=json.dumps(settings_of_hooks(all_settings(config))))
    assert relaunched(plain, request) == relaunched(config, request) == config


def test_a_run_with_only_a_snapshot_continues_from_the_plain_commands_checkpoint(job):  # noqa: F811
    job.has_run(9, "snapshot_written")
    job.has_snapshot(SnapshotId(1, 8))
    saved(job.save, 10)
    config = job.config(f"megatron.load.folder={job.save}")
    found = look_at_save(config, job.run_dir, new=False, seconds=0)
    assert (found.iteration, found.checkpoint.step) == (10, 9)


def test_a_run_that_gives_up_its_hooks_keeps_its_directory_through_a_requeue(job):  # noqa: F811
    def start(config):
        return prepare(config, (), job.run_dir, Role.launcher(config, Existing.RESUME)).run

    job.has_run(10, "checkpoint")
    saved(job.save, 10)
    config = job.config("rerun.on_correct_result=rollback", "parallel.min_replicas=2")
    plain = relaunched(config, Relaunch("a hook has failed"))
    with pytest.raises(RunRefused, match="has followed its steps so far"):
        start(with_settings(plain, {"megatron.facts_from": "read"}))
    earlier = yaml.safe_load(start(plain).inputs["config.yaml"])
    assert start(with_earlier_correction(config, earlier)).obstacles.hooks == "a hook has failed"


@pytest.mark.parametrize("changed", ["nothing", "the script", "the checkout", "everstep"])
def test_lost_hooks_are_tried_again_only_with_other_code(job, monkeypatch, changed):  # noqa: F811
    def check_out(name):
        (job.folder / name).mkdir()
        (job.folder / name / "team_loop.py").write_text(f"# {name}")
        monkeypatch.syspath_prepend(job.folder / name)

    check_out("old")
    Path(job.script.path).write_text("import team_loop")
    job.trains(10)
    (job.run_dir / "steps.jsonl").write_text('{"step": 9}\n')
    config, run, _ = job.prepare(folder=job.save)
    run.code.save(job.run_dir)
    plain = relaunched(config, Relaunch("a hook has failed"))
    (job.run_dir / "config.yaml").write_text(yaml.safe_dump(all_settings(plain)))
    saved_whole(job.save, 20)
    if changed == "the script":
        Path(job.script.path).write_text("import team_loop  # repaired")
    elif changed == "the checkout":
        check_out("new")
    elif changed == "everstep":
        monkeypatch.setattr(earlier_corrections, "libraries_digest", lambda: "newer")
    again = with_earlier_correction(config, earlier_corrections.settings_that_hold(job.run_dir))
    assert bool(again.megatron.why_no_hooks) == (changed == "nothing")
    assert job.start(folder=job.save) == (20, True)


@pytest.mark.parametrize(("load", "resumes"), [("/save", True), ("/base", False)])
def test_a_job_that_gives_up_its_hooks_remembers_whether_it_resumes(load, resumes):
    config = config_of(loads(folder=load))
    plain = relaunched(config, Relaunch("a hook has failed"))
    for each in plain, with_earlier_correction(config, all_settings(plain)):
        assert (each.megatron.plain_save, each.megatron.resumes_by_itself) == ("/save", resumes)


@pytest.mark.parametrize("file", [b"same", b"edited"])
def test_the_store_keeps_a_request_for_one_launch_of_the_same_file(file):
    async def check():
        store = MemoryStore()
        request = Relaunch("a hook has failed")
        await store.put(file_key("job"), b"same")
        await store.put(stop_key("job"), encode(Stop("", "interrupted", relaunch=request)))
        assert await next_launch(store, "job", file) == (request if file == b"same" else None)
        assert await store.get(stop_key("job")) is None
        await store.put(stop_key("job"), encode(Stop("", "saved")))
        await started_file(store, "job", file, print)
        assert await stored_relaunch(store, "job") is None

    asyncio.run(check())


def test_a_node_is_blamed_for_its_guess_only_if_that_differs_from_anothers_read():
    read = NodeInfo(0, "a", "", settings="right")
    guesses = [NodeInfo(1, "b", "", settings=it, is_unread=True) for it in ("right", "wrong")]
    assert [bool(it.problem) for it in with_read_problems([read, *guesses])] == [False, False, True]
    assert with_read_problems(guesses) == guesses


def test_an_update_keeps_what_the_ranks_have_corrected(job, monkeypatch):  # noqa: F811
    monkeypatch.setattr(update, "read_flags", job.flags)
    real = merged(job.settings, TP4 | {"train": {"steps": 7}})
    running = relaunched(job.config(), Relaunch("", json.dumps(real)))
    open_script(job.script)
    request = UpdateRequested(id="1", arguments=("--lr", "1"))
    checked = update.check_update(running, CheckUpdate(request=request, member=None, current=None))
    assert checked.update, checked.problem
    assert json.loads(checked.update.settings) == {"script.arguments": ["--lr", "1"]}
