"""A command does not run without hooks where it would overwrite its run, or ignore its skips."""

import json
import os
from pathlib import Path
from unittest.mock import Mock

import pytest
import yaml
from journals import complete

from everstep.elastic.checkpoint.megatron_tracker import TRACKER
from everstep.elastic.run_files.run_dir import JOURNAL
from everstep.health.error_causes import ErrorCause
from everstep.ntp.layout.ranges import Range
from everstep.trainer.base.assignment import RankContext
from everstep.trainer.config.script import Script
from everstep.trainer.config.updated import with_settings
from everstep.trainer.inspection import reading
from everstep.trainer.launch.exit_codes import ExitCode
from everstep.trainer.launch.reading.flags import config_of_flags, without_hooks
from everstep.trainer.launch.resuming.stored_run import may_have_saved_after
from everstep.trainer.model.in_subprocess import Inconclusive
from everstep.trainer.rank.rank import Rank
from everstep.trainer.script.plain_load import PlainLoad, why_no_restart
from everstep.trainer.worker import command, command_guard
from everstep.trainer.worker.command_resume import choose
from tests.run_settings import write_settings

SAVES = "--save-interval 4 --save saved"
RUN = Path("runs/train-20270102-120000")


@pytest.fixture(autouse=True)
def checkpoints(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for folder, iteration in {"saved": "8", "staged": "8", "base": "release"}.items():
        Path(folder).mkdir()
        Path(folder, TRACKER).write_text(iteration)


def halts(line, read=None, *, is_restart=True, why="it has its own loop", run_dir=RUN):
    script = Script(str(Path("train.py").absolute()), tuple(line.split()), 1)
    config = config_of_flags(script, without_hooks(script, why, read))
    return command_guard.why_not_to_start(config, run_dir, 1 + is_restart)


@pytest.mark.parametrize(
    ("line", "at_first_start"),
    [
        (SAVES, True),
        (f"{SAVES} --no-resume --vocab-file v.json --data-path resumes", True),
        (f"{SAVES} --load base", True),
        (f"{SAVES} --load staged --finetune", True),
        (f"{SAVES} --load saved --finetune", False),
        (f"{SAVES} --load saved --ckpt-step=4", False),
        ("checkpoint.save=saved checkpoint.load=null", True),
    ],
)
def test_a_command_that_does_not_resume_halts(line, at_first_start):
    assert halts(line)
    assert bool(halts(line, is_restart=False)) == at_first_start


def test_a_command_starts_if_only_it_has_the_client_of_its_bucket():
    line = "--save-interval 4 --save msc://unknown/saved"
    script = Script(str(Path("train.py").absolute()), tuple(line.split()), 1)
    config = config_of_flags(script, without_hooks(script, "it has its own loop", None))
    assert not halts(line) and not command_guard.damage_to_repeat(config)


@pytest.mark.parametrize(
    "line",
    [
        f"{SAVES} --load ./saved/ --no-load-rng --pretrained-checkpoint base",
        f"{SAVES} --load saved --ckpt-step 8",
        f"{SAVES} --load saved --finetune false",
        f"{SAVES} --load staged",
        f"{SAVES} --load base --skip-train",
        f"{SAVES} --load base --save new",
        "checkpoint.save=saved",
        "checkpoint.save=saved checkpoint.load=saved/iter_0000008",
        "--save saved --resume",
        f"{SAVES} --auto-resume",
        f"{SAVES} --config c.json",
        f"job.yaml {SAVES}",
    ],
)
def test_a_command_that_may_resume_or_has_nothing_to_overwrite_starts(line):
    assert not halts(line)


@pytest.mark.parametrize(
    ("line", "read", "settings", "is_restarted"),
    [
        ("--out-dir saved", None, {}, False),
        ("--config job.yaml --resume saved/step_10.pt", None, {}, False),
        (SAVES, None, {}, False),
        (f"{SAVES} --load saved", None, {}, True),
        ("", PlainLoad("saved", "base"), {}, True),
        ("--out-dir saved", None, {"health.max_restarts": 1}, True),
        ("--out-dir saved", None, {"megatron.resume_arguments": "--resume"}, True),
        ("--out-dir saved", None, {"megatron.protection": "restarts"}, True),
    ],
)
def test_a_command_is_restarted_and_requeued_only_if_that_is_safe_or_asked_for(
    line, read, settings, is_restarted
):
    script = Script("/train.py", tuple(line.split()), 1)
    config = with_settings(config_of_flags(script, without_hooks(script, "why", read)), settings)
    assert (not why_no_restart(config)) == is_restarted
    assert may_have_saved_after(-1, config, RUN, ExitCode.INTERRUPTED) == is_restarted


def test_a_script_that_ends_on_its_stop_file_starts():
    assert not halts(SAVES, why=reading._ENDED)


def test_a_torn_tracker_still_protects_the_checkpoints():
    Path("saved", TRACKER).write_text("")
    Path("saved/iter_0000004").mkdir()
    assert halts(SAVES)


@pytest.mark.parametrize(("load", "must_halt"), [("saved", False), ("base", True), (None, True)])
def test_a_second_read_decides_for_a_script_that_chooses_its_load(monkeypatch, load, must_halt):
    monkeypatch.setattr(command_guard, "_read_again", lambda _: load and PlainLoad("saved", load))
    assert bool(halts("", PlainLoad("saved", "base"))) == must_halt


def test_a_script_is_not_read_again_if_it_resumes_or_has_saved_nothing(monkeypatch):
    monkeypatch.delattr(command_guard, "_read_again")
    assert not halts(SAVES, PlainLoad("saved", "saved"))
    assert not halts(SAVES, PlainLoad("new", "base"))


@pytest.mark.parametrize("skips", [(), (Range(5, 6),)])
def test_an_unread_exec_costs_the_hooks_only_without_pending_skips(skips):
    assignment = Mock(
        plan=Mock(checkpoint=None, left_out=skips, resume_step=0),
        megatron=Mock(restore=None, abandoned=0, update=None),
    )
    assignment.needs_hooks = RankContext.needs_hooks.fget(assignment)
    rank = Mock(_watch=None)
    Rank._check_exec(rank, assignment)
    (report,) = rank._link.send.call_args.args
    assert (report.relaunch is None) == (report.cause is ErrorCause.REFUSAL) == bool(skips)


def test_a_halt_by_the_flags_alone_gives_a_way_out():
    setting = halts(SAVES).partition("flags alone")[2].split("'")[1]
    assert choose(setting, is_restart=False).arguments == ("--save", str(Path("saved").absolute()))


@pytest.mark.parametrize(
    ("more", "has_saved", "must_halt"), [("", True, True), ("", False, False), (" -x", True, False)]
)
@pytest.mark.parametrize("run_dir", [RUN, Path("saved/run")])
def test_a_requeue_in_a_new_run_directory_is_no_first_start(more, has_saved, must_halt, run_dir):
    line = f"{SAVES} --load saved --finetune"
    earlier = Path("runs/train-20270101-120000")
    earlier.mkdir(parents=True)
    script = {"path": str(Path("train.py").absolute()), "arguments": line.split()}
    write_settings(earlier / "config.yaml", yaml.safe_dump({"script": script}))
    os.utime(earlier / "config.yaml" if has_saved else Path("saved", TRACKER), (1, 1))
    assert bool(halts(line + more, is_restart=False, run_dir=run_dir)) == must_halt


def relaunch(before, now):
    return {"event": "restart", "changed": {"script.arguments": [before.split(), now.split()]}}


GOES_BACK = f"{SAVES} --load saved --ckpt-step 4"
EDITED = relaunch(SAVES, GOES_BACK)
REPEATED = {"event": "restart", "changed": {}}
FIRST_PLAN, OWN_PLAN = ({"event": "plan", "generation": number} for number in (1, 2))


@pytest.mark.parametrize(
    ("entries", "must_halt"),
    [
        ([FIRST_PLAN, EDITED], False),
        ([FIRST_PLAN, EDITED, OWN_PLAN], False),
        ([FIRST_PLAN, EDITED, REPEATED, OWN_PLAN], False),
        ([EDITED, FIRST_PLAN, OWN_PLAN], True),
        ([EDITED, FIRST_PLAN, REPEATED, OWN_PLAN], True),
        ([FIRST_PLAN, relaunch(f"{GOES_BACK} --wandb-exp-name a", GOES_BACK)], True),
    ],
)
def test_an_edited_command_may_go_back_once(entries, must_halt):
    RUN.mkdir(parents=True)
    lines = (json.dumps(complete({"at": 1.0, **it})) + "\n" for it in entries)
    (RUN / JOURNAL).write_text("".join(lines))
    assert bool(halts(GOES_BACK)) == must_halt


def test_a_failed_second_read_is_an_ordinary_failed_attempt(monkeypatch):
    monkeypatch.setattr(command_guard, "run_in_subprocess", Mock(side_effect=Inconclusive("503")))
    monkeypatch.setattr(command, "share", Mock())
    script = Script("/train.py", (), 1)
    config = config_of_flags(script, without_hooks(script, "why", PlainLoad("saved", "base")))
    worker = Mock(_assignment=Mock(config=config, plan=Mock(generation=2)), _sender=(2, None))
    assert command._Command._choose_resume(worker) is None
    (report,) = worker._link.send.call_args.args
    assert "503" in report.error and report.cause is not ErrorCause.REFUSAL
