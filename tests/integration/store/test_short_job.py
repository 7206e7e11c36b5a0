"""A job file with only a script: its first agent reads the script, and the others ask etcd."""

import asyncio
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import Mock
from uuid import uuid4

import pytest
import yaml

from everstep.elastic.launch.protocol_version import join_protocol
from everstep.elastic.launch.same_job import check_code, check_settings
from everstep.elastic.launch.stored_job import NoJob
from everstep.elastic.store.open import open_store
from everstep.trainer.config.file import ConfigError
from everstep.trainer.config.script import split_arguments
from everstep.trainer.config.short_job import load_as_written
from everstep.trainer.launch.process_role import Role
from everstep.trainer.launch.reading import flags, script_command
from everstep.trainer.launch.reading.hints import code_for
from everstep.trainer.launch.reading.read_job import read_job
from everstep.trainer.launch.reading.shared_job import for_agent, for_command, for_controller
from everstep.trainer.launch.starting.prepare import prepare
from everstep.trainer.launch.starting.run_spec import run_spec
from everstep.trainer.script import code_archive

RUN, JOB = Path("run"), Path("job.yaml")


@pytest.fixture(autouse=True)
def reads(tmp_path, etcd, monkeypatch):
    """Write the job's files, and count how often Megatron is asked about the script."""
    monkeypatch.chdir(tmp_path)
    Path("pretrain.py").write_text("from megatron.training import pretrain\n")
    JOB.write_text(
        f"job: job-{uuid4().hex}\n"
        "cluster: {nodes: 2, devices_per_node: 4}\n"
        "script: {path: pretrain.py, arguments: [--lr, 1e-3, --seed, 010]}\n"
        "health: {lease_seconds: 20}\n"
        f"store: {{kind: etcd, endpoints: ['{etcd.endpoint}']}}\n"
    )
    settings = {
        "script": {"world_size": 8},
        "parallel": {"tensor": 2, "pipeline": 1, "replicas": 4},
        "megatron": {},
        "train": {"steps": 100, "global_batch_size": 8, "micro_batch_size": 1, "seq_length": 8},
        "checkpoint": {"location": str(tmp_path / "save"), "every_steps": 10},
    }
    read = Mock(return_value=flags.Flags(settings, [], (), ()))
    for module in (flags, script_command):
        monkeypatch.setattr(module, "read_flags", read)
    yield read
    code_archive.release()


def join_as_agent():
    config = for_agent(load_as_written(JOB), RUN)
    run = run_spec(config, (), RUN, role := Role(range(1)), code_for(config, RUN, role))

    async def join():
        async with open_store(config.store, Path("etcd.log")) as store:
            await join_protocol(store, run.job)
            await check_code(store, run, with_files=False)
            await check_settings(store, run)

    asyncio.run(join())
    code_archive.release()
    return run


def test_only_the_first_agent_reads_the_script(reads):
    short, joined = load_as_written(JOB), []

    def on_waiting(_message):
        with ThreadPoolExecutor() as pool:
            joined.append(pool.submit(join_as_agent).result())
        Path("pretrain.py").unlink()

    config = for_controller(short, RUN, on_waiting)
    run = prepare(config, (), RUN, Role(has_controller=True)).run
    assert (run.payload, run.code.digests) == (joined[0].payload, joined[0].code.digests)
    assert config.script.arguments == ("--lr", "1e-3", "--seed", "010")
    assert (config.health.lease_seconds, config.health.drain_timeout_seconds) == (20, 600)
    assert for_agent(short, RUN) == for_command(short) == config
    assert [call.args[0].world_size for call in reads.call_args_list] == [8]


def test_an_agent_with_other_log_names_keeps_them_and_needs_no_read(reads):
    join_as_agent()
    own = load_as_written(JOB, ["script.arguments=--lr 1e-3 --tensorboard-dir mine --seed 010"])
    assert "mine" in for_agent(own, RUN).script.arguments
    assert reads.call_count == 1


def test_controller_of_a_complete_job_starts_without_reading_the_script(reads):
    config, _ = read_job(JOB, [], None)
    code_archive.release()
    reads.reset_mock()
    run = prepare(config, (), RUN, Role(has_controller=True)).run
    assert list(run.code.digests) == ["pretrain.py"]
    reads.assert_not_called()


def test_command_finds_the_running_job_after_the_file_changed():
    changed = load_as_written(JOB, ["cluster.nodes=3"])
    with pytest.raises(NoJob, match="no agent has read"):
        for_command(changed)
    join_as_agent()
    assert for_command(changed).cluster.nodes == 2


@pytest.mark.parametrize(
    ("override", "error"),
    [
        ("script.arguments=--name 'a", "script.arguments: No closing quotation"),
        ("script.path=null", "script.path: The value must be text"),
        ("cluster.nodes=many", "cluster.nodes: The value must be a whole number"),
        ("job=Run_1", "job: The value must be"),
        ("health.lease_second=3", "Did you mean health.lease_seconds"),
    ],
)
def test_invalid_setting_is_named(override, error):
    with pytest.raises(ConfigError, match=error):
        read_job(JOB, [override], None)


def test_arguments_are_split_as_bash_splits_them():
    line = "--a 1e-3 \\\n --b 'x # y' \\\n --c=d#e \"it's\" '' f\\ #g # it's a comment\n"
    words = subprocess.check_output(["bash", "-c", f"printf '%s\\n' {line}"], text=True)
    assert split_arguments(line) == words.splitlines()


@pytest.mark.parametrize("later", ["--bf16", "train.train_iters=5"])
def test_a_comment_that_hides_the_arguments_of_later_lines_is_refused(later):
    lines = f"\n  --lr 1  # raised on Monday\n  {later}\n"
    with pytest.raises(ValueError, match=f"comment hides {later}"):
        split_arguments(yaml.safe_load(f">{lines}"))
    assert split_arguments(yaml.safe_load(f"|{lines}  # --fp16\n")) == ["--lr", "1", later]


@pytest.mark.parametrize("style", [">", ">-", "|", "> # the flags"])
@pytest.mark.parametrize("line_end", ["\n", "\r\n", "\r"])
def test_a_comment_in_a_job_file_ends_with_its_line(style, line_end, tmp_path, capsys):
    text = f"""
script:
  arguments: {style}
    # The data
    --data-path 0.3 web  # was --mock-data
    0.7 code

    --name 'a # b'
  path: /train.py
"""
    (tmp_path / "job.yaml").write_text(text, newline=line_end)
    words = load_as_written(tmp_path / "job.yaml").script.arguments
    assert words == ("--data-path", "0.3", "web", "0.7", "code", "--name", "a # b")
    assert not capsys.readouterr().err


def test_a_comment_without_arguments_and_a_quoted_hash_are_accepted():
    assert split_arguments("--a 'x # --b' # a well-known value") == ["--a", "x # --b"]
