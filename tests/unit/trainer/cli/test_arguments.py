"""Commands take -h for --help, a --save directory for its run, and a host for its nodes."""

import asyncio
import os
import re
import shutil
from contextlib import nullcontext

import pytest
from builders import DEMO
from typer.main import get_command
from typer.testing import CliRunner

from everstep.elastic.checkpoint.last_load import LastLoad, write_last_load
from everstep.elastic.leader.last_resort import messages_in
from everstep.elastic.protocol.keys import encode, job_prefix, key_of
from everstep.elastic.protocol.messages import AgentRecord, DrainRequested
from everstep.elastic.store.memory import MemoryStore
from everstep.trainer.cli.main import app
from everstep.trainer.operations.find_run import find_run_dir
from tests.run_settings import write_settings


def walk(command, words=()):
    yield " ".join(words), command
    for word, inner in getattr(command, "commands", {}).items():
        yield from walk(inner, (*words, word))


PROGRAM = get_command(app)
COMMANDS = dict(walk(PROGRAM))
READ_CHECKPOINTS = ("checkpoint", "sample")
"""These commands work on --save itself, even if it has no run."""
RUN_PARAMETERS = {
    f"{name} {parameter.name}": (command, parameter)
    for name, command in COMMANDS.items()
    for parameter in command.params
    if re.search(r"^run\b|^run_|run directory|directory of", f"{parameter.name} {parameter.help}")
    and not getattr(parameter, "is_flag", False)
    and "--run-dir" not in parameter.opts
    and not name.startswith(READ_CHECKPOINTS)
}


def parsed(name, *words):
    parent = PROGRAM.make_context("everstep", [name])
    return COMMANDS[name].make_context(name, list(words), parent).params


@pytest.mark.parametrize("name", COMMANDS)
def test_every_command_takes_h_for_help(name, capsys):
    assert PROGRAM.main([*name.split(), "-h"], "everstep", standalone_mode=False) == 0
    assert f"Usage: everstep {name}" in capsys.readouterr().out


@pytest.mark.parametrize("name", ["megatron", "verify"])
@pytest.mark.parametrize("options", [[], ["--standalone"]])
def test_h_after_the_script_belongs_to_the_script(name, options):
    assert list(parsed(name, *options, "train.py", "-h", "8")["arguments"]) == ["-h", "8"]


def test_h_works_after_an_option_of_torchrun():
    ended = CliRunner().invoke(app, ["megatron", "--standalone", "-h"])
    assert ended.exit_code == 0 and "Usage: everstep megatron" in ended.output


def test_sbatch_options_may_contain_an_h():
    options = ("-pbatch", "-Ch100", "--hold", "-N", "2")
    assert tuple(parsed("slurm", "job.yaml", *options)["options"]) == options


def make_run(run_dir, save):
    run_dir.mkdir(parents=True)
    (run_dir / "journal.jsonl").touch()
    write_settings(run_dir / "config.yaml", f"checkpoint: {{location: {save}}}")
    write_last_load(str(save), LastLoad({}, 1, 0, None, run_dir=str(run_dir)))
    return run_dir


def test_the_walk_finds_arguments_options_and_subcommands():
    assert {"stop run", "compare run_b", "simulate calibrate", "chaos job"} < RUN_PARAMETERS.keys()
    assert any(name.startswith("data ") for name in RUN_PARAMETERS)


@pytest.mark.parametrize("name", RUN_PARAMETERS)
@pytest.mark.parametrize("where", ["save/run", "runs/gpt"])
def test_every_parameter_for_a_run_directory_takes_its_save(name, where, tmp_path):
    command, parameter = RUN_PARAMETERS[name]
    run_dir = make_run(tmp_path / where, tmp_path / "save")
    for given in tmp_path / "save", run_dir:
        option = parameter.opts[0]
        words = [f"{option}={given}"] if option.startswith("-") else [str(given)] * 2
        context = command.make_context(name, words, resilient_parsing=True)
        assert context.params[parameter.name] == run_dir


def test_a_save_without_a_record_has_its_run_inside(tmp_path):
    (tmp_path / "run/logs").mkdir(parents=True)
    assert find_run_dir(tmp_path) == tmp_path / "run"


def test_a_run_directory_is_kept_even_if_it_contains_another(tmp_path):
    outer = make_run(tmp_path / "save", tmp_path / "save")
    make_run(outer / "run", outer)
    assert find_run_dir(outer) == outer


@pytest.mark.parametrize("older", [0, 1])
def test_a_save_with_two_runs_stands_for_the_later_one(tmp_path, older):
    runs = [make_run(tmp_path / where, tmp_path / "save") for where in ("save/run", "other")]
    os.utime(runs[older] / "journal.jsonl", (1, 1))
    assert find_run_dir(tmp_path / "save") == runs[1 - older]


def test_a_copy_of_a_save_does_not_stop_the_original_job(tmp_path):
    make_run(tmp_path / "gpt", tmp_path / "save")
    copy = shutil.copytree(tmp_path / "save", tmp_path / "copy")
    (copy / "latest_checkpointed_iteration.txt").write_text("4")
    ended = CliRunner().invoke(app, ["stop", str(copy)])
    assert ended.exit_code == 2 and "Give the job's --run-dir" in ended.output


@pytest.fixture
def drain(monkeypatch):
    """Runs `everstep drain`, and returns its result and the stored reasons by node."""
    store = MemoryStore()
    for node, host in enumerate(["node1", "a.east", "b.east", "b.west", "shared", "shared"]):
        record = AgentRecord(node, 1, (), (), "", host=host)
        asyncio.run(store.put(key_of("demo", record), encode(record)))
    monkeypatch.setattr("everstep.elastic.store.open.open_store", lambda *_: nullcontext(store))

    def run(*words):
        settings = "--set=store.kind=etcd", "--set=store.endpoints=[127.0.0.1:1]"
        ended = CliRunner().invoke(app, ["drain", str(DEMO), *settings, *words])
        stored = messages_in("demo", asyncio.run(store.get_prefix(job_prefix("demo"))).values)
        return ended, {it.node: it.reason for it in stored if isinstance(it, DrainRequested)}

    return run


@pytest.mark.parametrize(
    ("name", "nodes"),
    {"0": [0], "node1": [0], "node1.east": [0], "a": [1], "b.west": [3], "shared": [4, 5]}.items(),
)
def test_drain_and_undo_take_a_host_name(drain, name, nodes):
    ended, reasons = drain(name, "--reason=fans")
    assert f"to drain node{nodes[0]}" in ended.output
    assert reasons == dict.fromkeys(nodes, "fans")
    assert drain(name, "--undo")[1] == dict.fromkeys(nodes, "")


@pytest.mark.parametrize(
    ("name", "said"),
    [("b", "may mean b.east or b.west"), ("a.west", "its hosts: a.east"), ("99", "no node 99")],
)
def test_drain_refuses_an_unknown_or_ambiguous_name(drain, name, said):
    ended, reasons = drain(name)
    assert ended.exit_code == 2 and said in ended.output
    assert not reasons
