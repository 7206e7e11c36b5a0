"""A failed read of the script does not lead a job past its run."""

from pathlib import Path
from unittest.mock import Mock

import pytest
import yaml

from everstep.trainer.config.script import Script
from everstep.trainer.launch.megatron import hints
from everstep.trainer.launch.megatron.flags import Flags
from everstep.trainer.model.in_subprocess import Inconclusive
from everstep.trainer.script import snapshot

OUTAGE = Inconclusive("503 from the tokenizer's server")


@pytest.fixture(autouse=True)
def machine(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(hints, "count_accelerators", lambda: 8)
    snapshot.release()


def hint(*arguments, reads=OUTAGE, run_dir=None):
    script = Script("/train.py", arguments, 8)
    read = Mock(side_effect=reads)
    return hints.hint_for_command(read, script, run_dir, may_guess=True, is_dry_run=False)


def has_run(folder, **megatron):
    Path(folder).mkdir(parents=True)
    settings = {"script": {"path": "/train.py", "loop": "megatron"}, "megatron": megatron}
    Path(folder, "config.yaml").write_text(yaml.safe_dump(settings))


def test_a_read_is_repeated_if_only_it_can_find_the_run():
    flags = Flags({"megatron": {}}, [], (), ())
    assert hint(reads=[OUTAGE, flags]) == flags


@pytest.mark.parametrize("arguments", [(), ("--save", "saved")])
def test_a_second_failure_refuses_a_job_that_may_have_a_run(arguments):
    has_run("saved/small/run")
    with pytest.raises(Inconclusive, match=r"503 .*\n.*give --run-dir"):
        hint(*arguments)


def test_a_job_that_cannot_miss_its_run_starts_without_hooks():
    assert hint("--save", "saved").own_save
    megatron = hint(run_dir=Path("run")).settings["megatron"]
    has_run("runs/train-20270101-120000", **megatron)
    assert hint().settings["megatron"]["why_no_hooks"]


def test_a_run_without_hooks_still_knows_its_save():
    has_run("run", why_no_hooks="it has its own loop", plain_save="/saved")
    assert hint(run_dir=Path("run")).settings["megatron"]["plain_save"] == "/saved"
