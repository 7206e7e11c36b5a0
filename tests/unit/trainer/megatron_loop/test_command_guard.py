"""A command does not run without hooks where it would overwrite its run, or ignore its skips."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from everstep.elastic.checkpoint.megatron_tracker import TRACKER
from everstep.health.error_causes import ErrorCause
from everstep.ntp.layout.ranges import Range
from everstep.trainer.config.script import Script
from everstep.trainer.launch.megatron.flags import config_of_flags, without_hooks
from everstep.trainer.megatron_loop.adapter import reading
from everstep.trainer.megatron_loop.base.assignment import Assignment
from everstep.trainer.megatron_loop.rank.rank import Rank
from everstep.trainer.megatron_loop.worker import command_guard
from everstep.trainer.script.plain_load import PlainLoad

SAVES = "--save-interval 4 --save saved"


@pytest.fixture(autouse=True)
def checkpoints(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for folder, iteration in {"saved": "8", "staged": "8", "base": "release"}.items():
        Path(folder).mkdir()
        Path(folder, TRACKER).write_text(iteration)


def halts(line, read=None, *, is_restart=True, why="it has its own loop"):
    script = Script(str(Path("train.py").absolute()), tuple(line.split()), 1)
    config = config_of_flags(script, without_hooks(script, why, read))
    return bool(command_guard.why_not_to_start(config, is_restart=is_restart))


@pytest.mark.parametrize(
    ("line", "at_first_start"),
    [
        (SAVES, True),
        (f"{SAVES} --load base", True),
        (f"{SAVES} --load staged --finetune", True),
        (f"{SAVES} --load saved --finetune", False),
        (f"{SAVES} --load saved --ckpt-step=4", False),
        ("checkpoint.save=saved checkpoint.load=null", True),
    ],
)
def test_a_command_that_does_not_resume_halts(line, at_first_start):
    assert halts(line)
    assert halts(line, is_restart=False) == at_first_start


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
    ],
)
def test_a_command_that_may_resume_or_has_nothing_to_overwrite_starts(line):
    assert not halts(line)


def test_a_script_that_ends_on_its_stop_file_starts():
    assert not halts(SAVES, why=reading._ENDED)


def test_a_torn_tracker_still_protects_the_checkpoints():
    Path("saved", TRACKER).write_text("")
    Path("saved/iter_0000004").mkdir()
    assert halts(SAVES)


@pytest.mark.parametrize(("load", "must_halt"), [("saved", False), ("base", True), (None, True)])
def test_a_second_read_decides_for_a_script_that_chooses_its_load(monkeypatch, load, must_halt):
    monkeypatch.setattr(command_guard, "_read_again", lambda _: load and PlainLoad("saved", load))
    assert halts("", PlainLoad("saved", "base")) == must_halt


def test_a_script_is_not_read_again_if_it_resumes_or_has_saved_nothing(monkeypatch):
    monkeypatch.delattr(command_guard, "_read_again")
    assert not halts(SAVES, PlainLoad("saved", "saved"))
    assert not halts(SAVES, PlainLoad("new", "base"))


@pytest.mark.parametrize("skips", [(), (Range(5, 6),)])
def test_an_unread_exec_costs_the_hooks_only_without_pending_skips(skips):
    assignment = Mock(
        plan=Mock(checkpoint=None, left_out=skips, resume_step=0),
        snapshots=Mock(restore=None, abandoned=0, update=None),
    )
    assignment.needs_hooks = Assignment.needs_hooks.fget(assignment)
    rank = Mock(_watch=None)
    Rank._check_exec(rank, assignment)
    (report,) = rank._link.send.call_args.args
    assert (report.relaunch is None) == (report.cause is ErrorCause.REFUSAL) == bool(skips)
