"""A failed read of the script does not lead a job past its run."""

from pathlib import Path
from unittest.mock import Mock

import pytest
import yaml
from msgspec import structs

from everstep.trainer.config.script import Script
from everstep.trainer.launch.reading import hints
from everstep.trainer.launch.reading.flags import Flags, without_hooks
from everstep.trainer.launch.reading.hidden_runs import leave_pointer
from everstep.trainer.launch.starting.prepare import all_settings
from everstep.trainer.model.in_subprocess import Inconclusive
from everstep.trainer.script import code_archive
from tests.run_settings import write_settings
from tests.unit.trainer.launch.read_configs import config_of, saves

OUTAGE = Inconclusive("ConnectionError: 503 from the tokenizer's server")
BUG = Inconclusive("KeyError: 'SLURM_PROCID'")
ENDED = structs.replace(
    without_hooks(Script("/train.py", (), 8), "it hung; fix it"), has_failed=True
)


@pytest.fixture(autouse=True)
def machine(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(hints, "count_accelerators", lambda: 8)
    code_archive.release()


def hint(*arguments, reads=OUTAGE, run_dir=None):
    script = Script("/train.py", arguments, 8)
    read = Mock(side_effect=reads)
    return hints.hint_for_command(read, script, run_dir, may_guess=True, is_dry_run=False)


def has_run(folder, *arguments, **megatron):
    Path(folder).mkdir(parents=True)
    script = {"path": "/train.py", "arguments": arguments}
    settings = {"script": script, "megatron": megatron}
    write_settings(Path(folder, "config.yaml"), yaml.safe_dump(settings))


def test_a_read_is_repeated_if_only_it_can_find_the_run():
    flags = Flags({"megatron": {}}, [], (), ())
    assert hint(reads=[OUTAGE, flags]) == flags


@pytest.mark.parametrize("arguments", [(), ("--save", "saved")])
@pytest.mark.parametrize("folder", ["saved/small", "saved-lr3", "saved/gpt/seed1"])
@pytest.mark.parametrize("read", [BUG, ENDED])
def test_a_second_failure_refuses_a_job_that_may_have_a_run(arguments, folder, read):
    has_run(f"{folder}/run", *arguments)
    with pytest.raises(Inconclusive, match=r"(KeyError|hung).*\n.*give --run-dir"):
        hint(*arguments, reads=[read, read])


def test_a_new_unreadable_command_starts_except_in_an_outage():
    has_run("saved2/run", "--save", "saved2")
    for arguments in ("--config", "c.yaml"), ("--save", "saved"):
        assert hint(*arguments, reads=BUG).settings["megatron"]["why_not"]["hooks"]
    with pytest.raises(Inconclusive, match="give --run-dir"):
        hint("--config", "c.yaml")


def test_a_failed_read_follows_the_pointer_of_the_same_command(tmp_path):
    save = tmp_path / "far/from/any/search"
    config = config_of(saves(str(save)))
    (save / "run").mkdir(parents=True)
    write_settings(save / "run/config.yaml", yaml.safe_dump(all_settings(config)))
    leave_pointer(config.script.called, config.checkpoint.location)
    assert hint().settings["checkpoint"]["location"] == str(save)
    with pytest.raises(Inconclusive, match="give --run-dir"):
        hint("--train-iters", "200", reads=BUG)


def test_a_job_that_cannot_miss_its_run_starts_without_hooks():
    assert hint("--save", "saved").own_save
    megatron = hint(run_dir=Path("run")).settings["megatron"]
    has_run("runs/train-20270101-120000", **megatron)
    assert hint().settings["megatron"]["why_not"]["hooks"]


def test_a_run_without_hooks_still_knows_its_save():
    has_run("run", why_not={"hooks": "it has its own loop"}, plain_save="/saved")
    assert hint(run_dir=Path("run")).settings["megatron"]["plain_save"] == "/saved"
