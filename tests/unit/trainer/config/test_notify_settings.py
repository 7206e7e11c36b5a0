"""notify.command on its way from the user to the controller."""

from pathlib import Path

import pytest
import yaml

from everstep.elastic.run_files.job_stats import JobStats
from everstep.elastic.run_files.notified import Notified, write_notified
from everstep.elastic.run_files.redaction import secrets_of_config
from everstep.elastic.run_files.run_dir import write_missing
from everstep.elastic.store.job_clock import HostClocks
from everstep.trainer.config.file import ConfigError, load, load_settings
from everstep.trainer.config.schema import with_entries
from everstep.trainer.config.worker_settings import for_workers
from everstep.trainer.launch.starting.prepare import _inputs, all_settings
from everstep.trainer.tools.verify.command import Command
from everstep.trainer.views.status import status_now

JOB = {
    "script": {"path": "/code/pretrain_gpt.py", "world_size": 1},
    "train": {"steps": 10, "global_batch_size": 4, "micro_batch_size": 1, "seq_length": 8},
}
SLACK = "apprise -t hello slack://T0/B0/C0"


def configured(*overrides):
    return load_settings(JOB, "job.yaml", overrides)


@pytest.mark.parametrize(
    "command",
    [
        '[ "$EVERSTEP_ROUTINE" ] || mail -s "job: $EVERSTEP_SUMMARY" a@example.com',
        "apprise 'slack://T0/B0/C0/#alerts?x=1' # comment: {}",
        '"$HOME/my hook" --loud "now"',
        "'/opt/my hook' >> log",
        "{ date; cat; } >> log",
        "true",
        "date\ncat",
    ],
)
def test_set_takes_a_shell_command_as_typed(command):
    assert configured(f"notify.command={command}").notify.command == command


@pytest.mark.parametrize("nothing", ["", "null"])
def test_set_switches_the_command_off(nothing):
    assert configured("notify.command=cat", f"notify.command={nothing}").notify.command is None


@pytest.mark.parametrize("override", ["notify.command=a\0b", "notify.timeout_seconds=true"])
def test_an_unusable_value_is_refused(override):
    with pytest.raises(ConfigError, match="The value must be"):
        configured(override)


def test_only_the_user_and_the_controllers_can_read_the_command(tmp_path):
    config = configured(f"notify.command={SLACK}")
    write_missing(tmp_path, _inputs(all_settings(config), ()))
    (holder,) = (path for path in tmp_path.iterdir() if "T0/B0" in path.read_text())
    assert not holder.stat().st_mode & 0o077
    assert yaml.safe_load((tmp_path / "config.yaml").read_text())["notify"]["command"]
    assert load(tmp_path / "config.yaml").notify.command == SLACK
    assert "T0/B0" not in for_workers(config, tmp_path).model_dump_json()
    assert SLACK in secrets_of_config(config.model_dump())


def test_verify_runs_its_jobs_without_the_command():
    command = Command(["pretrain_gpt.py"], 1, overrides=[f"notify.command={SLACK}", "job=a"])
    assert [it for it in command.under_everstep(Path()) if "--set" in it] == ["--set=job=a"]


def test_the_list_of_settings_allows_a_command_of_several_lines():
    (setting,) = (it for it in with_entries() if it.name == "notify.command")
    assert setting.allowed == "a shell command of one or more lines or null"


@pytest.mark.parametrize(("command", "is_shown"), [("mail", True), ("null", False)])
def test_the_status_shows_a_failure_only_while_the_run_has_a_command(tmp_path, command, is_shown):
    config = configured(f"notify.command={command}")
    write_missing(tmp_path, _inputs(all_settings(config), ()))
    write_notified(tmp_path, Notified(problem="no mail", failed_at=HostClocks("").wall()))
    assert bool(status_now(JobStats(), tmp_path).notify_problem) == is_shown
