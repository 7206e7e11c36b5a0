"""The arguments that a command without hooks gets in order to resume."""

import errno
from pathlib import Path
from unittest.mock import Mock

import pytest

from everstep.trainer.config.resume_arguments import ResumeArguments
from everstep.trainer.worker.command_resume import Choice, choose

SETTING = "--load {newest:v*/step-*:iter_*/done:tracker} --name 'a b'"


@pytest.fixture(autouse=True)
def _in_a_folder_with_an_awkward_name(tmp_path, monkeypatch):
    (folder := tmp_path / r"a [b] \1").mkdir()
    monkeypatch.chdir(folder)


def save(*folders, files=("iter_1/done", "tracker")):
    for path in (Path(folder, file) for folder in folders for file in files):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()


def loading(folder):
    return "--load", str(Path.cwd() / folder), "--name", "a b"


@pytest.mark.parametrize("is_restart", [False, True])
def test_the_highest_step_is_chosen_even_in_a_new_run_directory(is_restart):
    save("v10/step-10", "v10/step-10-merged", "v9/step-10", "v11/step-9")
    assert choose(SETTING, is_restart=is_restart) == Choice(loading("v10/step-10"))


@pytest.mark.parametrize("written", ["tracker", "iter_1/done"])
def test_a_half_written_checkpoint_is_passed_over(written):
    save("v0/step-10", files=[written])
    assert "may begin at step 1" in choose(SETTING, is_restart=False).warning
    save("v0/step-5")
    arguments, warning = choose(SETTING, is_restart=True)
    assert arguments == loading("v0/step-5") and "step-10 is incomplete" in warning


def test_neither_a_loss_in_the_name_nor_a_temporary_file_counts():
    save(".", files=["loss=3.2-step=100", "loss=2.1-step=900", "loss=2.0-step=1000.tmp"])
    [chosen] = choose("{newest:loss*}", is_restart=True).arguments
    assert chosen.endswith("step=900")


def test_a_misspelled_marker_does_not_begin_the_run_anew():
    save("step-5", "step-10")
    with pytest.raises(FileNotFoundError, match="has no trackr, and so are all older ones"):
        choose("{newest:step-*:trackr}", is_restart=True)


def test_a_directory_without_a_marker_is_used_with_a_warning():
    save("5", ".6")
    arguments, warning = choose("--load={newest:*}/model", is_restart=True)
    assert arguments == (f"--load={Path.cwd()}/5/model",) and "half written" in warning


def test_a_missing_checkpoint_is_expected_only_at_the_first_start():
    assert choose(SETTING, is_restart=False) == Choice()
    arguments, warning = choose(SETTING, is_restart=True)
    assert not arguments and "Nothing matches" in warning


def test_arguments_without_a_pattern_are_added_to_restarts():
    assert choose("--resume '{}'", is_restart=False) == Choice()
    assert choose("--resume '{}'", is_restart=True) == Choice(("--resume", "{}"))


def test_an_unchanged_command_is_warned_about_before_it_fails():
    assert "cannot confirm that it resumes" in choose(None, is_restart=False).warning


def test_unreadable_storage_is_not_taken_for_empty(monkeypatch):
    monkeypatch.setattr(Path, "iterdir", Mock(side_effect=OSError(errno.ESTALE, "Stale")))
    with pytest.raises(OSError, match="Stale"):
        choose(SETTING, is_restart=True)


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("{newest}", "Write {newest:PATTERN}"),
        ("{newest:a b}", "Write {newest:PATTERN}"),
        ("{newest:s3://bucket/*}", "no URL"),
        ("{newest:a/**/b}", "not supported"),
        ("{newest:a*} {newest:b*}", "different steps"),
        ("--name 'a", "No closing quotation"),
    ],
)
def test_malformed_arguments_are_refused(text, problem):
    with pytest.raises(ValueError, match=problem):
        ResumeArguments.parse(text)
