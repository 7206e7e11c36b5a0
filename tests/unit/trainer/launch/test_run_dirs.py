"""The default run directory of a command without hooks."""

from pathlib import Path
from unittest.mock import Mock

import pytest
import yaml

from everstep.trainer.cli import megatron
from everstep.trainer.config.checkpoint_flags import ENDS_EARLY
from everstep.trainer.config.script import Script
from everstep.trainer.launch.reading import hints
from everstep.trainer.launch.reading.flags import Flags, config_of_flags, without_hooks
from everstep.trainer.launch.reading.run_dirs import default_run_dir, own_run_dir
from everstep.trainer.launch.starting import local
from everstep.trainer.launch.starting.prepare import all_settings
from everstep.trainer.model.in_subprocess import Inconclusive
from everstep.trainer.script import code_archive
from everstep.trainer.script.plain_load import PlainLoad
from tests.run_settings import write_settings

SAVES = "--save saved --save-interval 4"


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    code_archive.release()


def job(line="", read_save=None, why="it has its own loop"):
    script = Script("/train.py", tuple(line.split()), 1)
    load = read_save and PlainLoad(read_save, read_save)
    return config_of_flags(script, without_hooks(script, why, load))


def start(config, run_dir):
    run_dir.mkdir(parents=True)
    write_settings(run_dir / "config.yaml", yaml.safe_dump(all_settings(config)))


def after_failed_read(line=""):
    script = Script("/train.py", tuple(line.split()), 1)
    read = Mock(side_effect=Inconclusive("KeyError: 'SLURM_PROCID'"))
    return hints.hint_for_command(read, script, None, may_guess=True, is_dry_run=False)


@pytest.mark.parametrize(
    ("line", "read_save", "folder"),
    [
        (SAVES, None, "saved"),
        ("checkpoint.save=saved checkpoint.load=saved", None, "saved"),
        ("--config c.yaml", "/from/the/file", "/from/the/file"),
        (SAVES, "/saved/lr3", "/saved/lr3"),
    ],
)
def test_run_directory_follows_save(line, read_save, folder):
    assert default_run_dir(job(line, read_save)) == Path(folder, "run").absolute()


@pytest.mark.parametrize(
    ("line", "read_save"),
    [
        ("", None),
        ("--save model.pt", None),
        (f"{SAVES} --skip-train", None),
        ("--save s3://bucket/saved --save-interval 4", None),
        ("", "s3://bucket/saved"),
    ],
)
def test_run_directory_stays_out_of_a_save_that_is_no_folder_of_the_run(line, read_save):
    assert default_run_dir(job(line, read_save)) is None


def test_each_save_in_a_bucket_has_one_run_directory_on_a_file_system():
    given = default_run_dir(job("--save msc://store/saved/ --save-interval 4"))
    assert given.match("runs/saved-*")
    assert given == default_run_dir(job("", "msc://store/saved"))
    assert given != default_run_dir(job("", "msc://other/saved"))


def test_job_that_does_not_train_leaves_a_run_without_hooks_alone():
    converts = job(SAVES, why=ENDS_EARLY)
    start(job(SAVES), trained := Path("trained"))
    start(converts, converted := Path("converted"))
    assert own_run_dir(converts, trained) == trained / "without_training"
    assert own_run_dir(converts, converted) == converted


def test_failed_read_finds_the_save_that_only_an_earlier_read_knew(tmp_path, monkeypatch):
    config = job(read_save=str(tmp_path / "far/from/any/search"))
    start(config, run_dir := default_run_dir(config))
    monkeypatch.setattr(megatron, "run_and_exit", Mock())
    launch = Mock(arguments=(), faults=None, run_dir=None, is_dry_run=False)
    launch.job_despite_outage.return_value = Mock(config=config, notes=[], run_dir=run_dir)
    megatron._run_here(launch)
    assert default_run_dir(config_of_flags(config.script.called, after_failed_read())) == run_dir


def test_a_relaunch_moves_to_the_save_that_the_ranks_have_found(tmp_path, monkeypatch):
    asks = Mock(outcome="interrupted", reason="The script has another --save.")
    monkeypatch.setattr(local, "launch", Mock(side_effect=[asks, Mock(relaunch=None)]))
    monkeypatch.setattr(local, "relaunched", lambda *_: job(read_save=str(tmp_path / "found")))
    told = []
    *_, run_dir = local.run_job(job(), (), Path("guessed/run"), follow_save=told.append)
    assert (run_dir, told) == (tmp_path / "found/run", [str(tmp_path / "found")])


def test_corrected_flags_get_another_guess(monkeypatch):
    start(job(f"{SAVES} --typo"), Path("saved/run"))
    monkeypatch.setattr(hints, "_of_command_line", lambda *_: Flags({"megatron": {}}, [], (), ()))
    assert not after_failed_read(f"{SAVES} --typo").start.is_guessed
    assert after_failed_read(SAVES).start.is_guessed
