"""torchrun's parser reads its options, whether everstep replaces torchrun or runs under it."""

import random
import socket
import subprocess
import sys
from pathlib import Path

import pytest
import yaml
from torch.distributed.run import get_args_parser
from typer.main import get_command
from typer.testing import CliRunner

from everstep.elastic.allocation import torchrun
from everstep.elastic.allocation.torchrun import (
    CommandLine,
    of_torchrun,
    of_variables,
    torchrun_words,
)
from everstep.elastic.allocation.torchrun_parser import USUAL, parse, parse_usual
from everstep.trainer.cli import torchrun_options
from everstep.trainer.cli.main import app
from everstep.trainer.config.script import Script
from everstep.trainer.launch.reading.first_save import shared_run_dir
from tests.run_settings import write_settings

COMMANDS = get_command(app).commands


@pytest.fixture
def read(monkeypatch):
    """Reads a command line, with the parser in this process, which has torch already."""
    monkeypatch.setattr(torchrun, "parse_command_line", lambda *line: CommandLine(**parse(*line)))

    def read(line, command="megatron"):
        context = COMMANDS[command].make_context(command, line.split())
        return context.params, context.meta[torchrun_options.GIVEN]

    return read


def test_options_of_both_are_mixed_and_the_script_keeps_its_own(read):
    command = "megatron"
    own, theirs = read(
        "--set a=1 --nproc_per_node 8 --nnode=1:1 --node_rank 0 --dry-run --master_addr localhost "
        "--master_port 6000 --standalone --set=b=2 --tee 3 gpt.py --nnodes 5 --set c -m",
        command,
    )
    theirs.check(is_allocated=False)
    assert (theirs.nproc_per_node, theirs.nnodes, theirs.allocation(8)) == (8, 1, None)
    assert [*theirs.notes()] == [
        "Ignoring --tee, because the output of each worker is in RUN_DIR/logs."
    ]
    assert [*own["overrides"]] == ["a=1", "b=2"] and own["dry_run"]
    assert " ".join([str(own["script"]), *own["arguments"]]) == "gpt.py --nnodes 5 --set c -m"


@pytest.mark.parametrize("master", ["--master_addr h0", "--rdzv_endpoint h0:6000"])
def test_a_static_rendezvous_is_one_job_on_all_hosts(read, master):
    line = f"--nproc-per-node gpu --nnodes 4 {master} --node_rank"
    first, last = (read(f"{line} {rank} gpt.py")[1].allocation(8) for rank in (0, 3))
    assert (last.nodes, last.node, last.devices, last.peer) == (4, 3, 8, "h0")
    assert (first.name, first.node) == (last.name, 0)


def test_rdzv_id_identifies_a_launch_unless_it_is_static(read):
    def name(rdzv_id, host, backend="c10d"):
        line = f"--nnodes 2 --rdzv-backend {backend} --rdzv-id {rdzv_id} --rdzv-endpoint {host}"
        return read(f"{line} gpt.py")[1].allocation(8).name

    assert name(7, "h0") == name(7, "h1") != name(8, "h1")
    assert name(7, "h0", "static") == name(8, "h0", "static")


@pytest.mark.parametrize(("rank", "step_nodes", "preferred"), [(3, 4, 3), (0, 4, 1), (0, 2, 0)])
def test_c10d_node_prefers_its_rank_or_its_place_in_a_step_that_spans_the_job(
    read, monkeypatch, rank, step_nodes, preferred
):
    monkeypatch.setenv("SLURM_STEP_NUM_NODES", str(step_nodes))
    monkeypatch.setenv("SLURM_NODEID", "1")
    theirs = read(f"--nnodes 4 --rdzv-backend c10d --node-rank {rank} gpt.py")[1]
    theirs.check(is_allocated=False)
    found = theirs.allocation(8)
    assert (found.node, found.is_numbered, found.peer) == (preferred, False, socket.gethostname())


@pytest.mark.parametrize(
    ("line", "named"),
    [
        ("--nnodes 2 --node-rank 2", "--node-rank 2"),
        ("--nnodes 2:4", "--nnodes 2:4"),
    ],
)
def test_a_rendezvous_that_cannot_work_is_refused_unless_slurm_names_the_nodes(read, line, named):
    theirs = read(f"{line} gpt.py")[1]
    theirs.check(is_allocated=True)
    with pytest.raises(ValueError, match=named):
        theirs.check(is_allocated=False)


def test_one_refusal_names_all_options_that_cannot_be_used():
    line = "megatron --nnode=4:2 --nproc-per-node many --standalone -m --no_python --dryrun gpt.py"
    ended = CliRunner().invoke(app, line.split())
    named = {each.split()[0].rstrip(":") for each in ended.stderr.splitlines()[1:-1]}
    assert ended.exit_code == 2
    assert named == {"--nnodes", "--nproc-per-node", "--no-python", "--dryrun"}


def test_every_option_of_torchrun_is_used_ignored_or_refused_with_a_remedy():
    names = {*vars(get_args_parser().parse_args(["gpt.py"]))}
    decided = {*torchrun_options.USED, *torchrun_options.REMEDIES}
    left = names.difference(decided, *torchrun_options.WITHOUT_EFFECT.values())
    assert left == {"training_script", "training_script_args"}


OWN = {"--set": True, "--run-dir": True, "--dry-run": False}
USUAL_WORDS = [
    [name] if action.nargs == 0 else [name, "fork" if action.choices else "03"]
    for action in get_args_parser()._actions
    if {*action.option_strings} & {*" ".join(USUAL).split()}
    for name in action.option_strings
]
USUAL_WORDS += [["--nnode", "2"], ["--set", "a=b c"], ["--dry-run"], ["--ft-log-level", "1"]]
ODD_WORDS = [
    *("--stand", "--node 1", "--node_r 1", "--master 1", "--run 1", "--dry", "--", "-t3", "-mt 3"),
    *("--node-rank x", "--master-port=", "--max-restarts -1", "--start-method x", "--tee", "-h"),
    *("--numa-binding node", "--nproc_per-node 2", "--standalone=1", "--unheard-of", "-x", "-1"),
]


@pytest.mark.parametrize("variables", [{}, {"PET_NNODES": "4", "PET_STANDALONE": "1"}])
def test_parse_without_torch_equals_torchruns_or_leaves_the_line_to_it(monkeypatch, variables):
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    script = ["gpt.py", "--tee", "1", "--", "-m", "--lr=1"]
    for words in *USUAL_WORDS, *(["=".join(words)] for words in USUAL_WORDS):
        assert parse_usual([*words, *script], OWN) == parse([*words, *script], OWN), words
    draw = random.Random(0)
    for odd in 5 * [*map(str.split, ODD_WORDS), ["--rdzv-c=a b"]]:
        words = [*draw.choice(USUAL_WORDS), *odd, *draw.choice(USUAL_WORDS), *script]
        assert parse_usual(words, OWN) in (None, parse(words, OWN)), words


def test_usual_options_need_no_subprocess_and_no_torch():
    code = (
        "import sys; from typer.main import get_command; from everstep.trainer.cli.main import app;"
        "import subprocess; subprocess.run = None;"
        "get_command(app).commands['megatron'].make_context('', sys.argv[1:]);"
        "print({'torch'} & sys.modules.keys())"
    )
    line = "--nproc_per_node 8 --nnodes=1:2 --set a=1 --node_rank 1 --rdzv-id 7 gpt.py --stand"
    assert subprocess.check_output([sys.executable, "-c", code, *line.split()]) == b"set()\n"


@pytest.mark.parametrize(
    "above",
    [
        ["python /venv/bin/torchrun {} -m everstep megatron --nnodes 9 gpt.py"],
        ["python -u -m torch.distributed.run {} -m everstep job.yaml", "bash"],
        ["bash node.sh --nnodes 9", "python torchrun {} --no-python node.sh --nnodes 9"],
        ["python /venv/bin/ft_launcher {} -m everstep job.yaml", "bash"],
    ],
)
def test_abbreviations_of_the_torchrun_above_an_agent(above):
    commands = [
        each.format("--nnode=2:4 --nproc-per 1 --local-a 10.0.0.3").split() for each in above
    ]
    numbers = {"GROUP_WORLD_SIZE": "3", "LOCAL_WORLD_SIZE": "1", "GROUP_RANK": "2"}
    environment = numbers | {"TORCHELASTIC_RUN_ID": "a", "MASTER_ADDR": "h"}
    found = of_torchrun(environment, parse(torchrun_words(commands), {})["options"])
    assert (found.devices, found.host) == (1, "10.0.0.3")


def test_max_restarts_becomes_a_setting_and_is_not_ignored(read):
    _, theirs = read("--max_restarts 7 gpt.py")
    assert theirs.overrides == ["health.max_restarts=7"] and not [*theirs.notes()]


POD = "PET_NNODES=4 PET_NPROC_PER_NODE=8 PET_NODE_RANK=1 PET_MASTER_ADDR=h0 PET_STANDALONE=0"
ELASTIC_POD = "PET_NNODES=2:4 PET_RDZV_BACKEND=c10d PET_RDZV_ENDPOINT=h0:23456"
STEP = "SLURM_STEP_NUM_NODES=3 SLURM_NODEID=1"


@pytest.fixture
def export(monkeypatch):
    def export(assignments):
        variables = dict(each.split("=") for each in assignments.split())
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        return variables

    return export


@pytest.mark.parametrize("command", ["megatron", "verify"])
@pytest.mark.parametrize("line", ["", "--nnodes 2 --nproc_per_node=1", "--nnodes 3 --node-rank 0"])
def test_variables_have_the_same_precedence_as_under_torchrun(read, export, command, line):
    export(f"{POD} PET_NAME=Rex")
    stock = get_args_parser().parse_args([*line.split(), "gpt.py"])
    theirs = read(f"{line} gpt.py", command)[1]
    theirs.check(is_allocated=False)
    found = theirs.allocation(2)
    assert (found.nodes, found.devices) == (int(stock.nnodes), int(stock.nproc_per_node))
    assert (found.node, found.peer) == (stock.node_rank, stock.master_addr)


def test_agent_and_megatron_read_an_elastic_pytorchjob_alike(read, export):
    found = of_variables(export(ELASTIC_POD), 8)
    assert found == read("gpt.py")[1].allocation(8)
    assert (found.nodes, found.peer, found.is_numbered) == (4, "h0", False)


def test_variables_of_an_outer_torchrun_are_not_applied_again(read, export):
    export(f"{POD} PET_MODULE=1 TORCHELASTIC_RUN_ID=a")
    assert read("gpt.py")[1].given == {}


@pytest.mark.parametrize("name", ["NNODES", "NODE_RANK", "NPROC_PER_NODE", "MAX_RESTARTS"])
def test_refusal_names_an_invalid_variable(read, export, name):
    export(f"{POD} PET_{name}=$(X)")
    with pytest.raises(ValueError, match=f"PET_{name}="):
        read("gpt.py")[1].check(is_allocated=False)


@pytest.mark.parametrize(
    "line",
    [
        "--nnodes 4:2 --master-addr h0 --nproc-per-node many -m --no-python --use_env",
        "--nnodes 1:4",
        "--nnodes 3",
        "--nnodes 3 --node-rank 3 --master-addr h0",
        "--node-rank 1 --master-addr h0",
    ],
)
def test_refusal_ends_with_a_line_that_forms_one_job(read, export, line):
    export(STEP)
    with pytest.raises(ValueError, match="Use: everstep megatron --") as refusal:
        read(f"{line} gpt.py")[1].check(is_allocated=False)
    advised = str(refusal.value).rpartition("everstep megatron")[2]
    theirs = read(advised.replace("NODES", "3").replace("RANK", "1"))[1]
    theirs.check(is_allocated=False)
    found = theirs.allocation(8)
    assert (found.nodes, found.node) == (3, 1)


def test_two_slurm_jobs_with_the_same_rendezvous_id_are_two_launches(read, export):
    names = set()
    for job in 7, 8:
        export(f"{STEP} SLURM_JOB_ID={job}")
        names.add(read("--nnodes 3 --rdzv-backend c10d --rdzv-id 42 gpt.py")[1].allocation(8).name)
    assert len(names) == 2


@pytest.mark.parametrize(
    ("variables", "options", "nodes", "training"),
    [
        ("", "--rdzv_backend c10d", 4, 4),
        (STEP, "--rdzv_backend c10d", 3, 3),
        (STEP, "", 3, 3),
        ("SLURM_STEP_NUM_NODES=1", "--rdzv_backend c10d", 4, 4),
        (f"{STEP} SLURM_ARRAY_JOB_ID=7", "--rdzv_backend c10d", 4, 4),
        ("", "--ft-segment 1", 4, 1),
        ("", "--ft-param-rank_heartbeat_timeout 30", 4, 4),
    ],
)
def test_size_of_a_job_with_a_range_of_nodes(read, export, variables, options, nodes, training):
    export(variables)
    theirs = read(f"--nnodes 1:4 --rdzv_endpoint h0 {options} gpt.py")[1]
    found = theirs.allocation(8)
    assert (found.nodes, theirs.training_nodes, found.is_numbered) == (nodes, training, False)


def test_old_ft_launcher_options_are_noted_and_the_script_keeps_its_ft_flags(read):
    line = (
        "--fault-tol-cfg-path ft.yaml --ft-param-rank_heartbeat_timeout=30 --restart_policy "
        "any-failed --ignore-missing-fault-tol-cfg gpt.py --ft-num-warmup-iters 5"
    )
    own, theirs = read(line)
    theirs.check(is_allocated=False)
    assert [own["script"], *own["arguments"]] == line.split()[-3:]
    notes = " ".join(theirs.notes())
    assert notes.count(" --") == 4 and "health.progress_floor_seconds" in notes


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ("--save /new --save-interval 9", "/new/run"),
        ("--save=/old --save-interval=5", "runs/gpt"),
        ("--save /new/../old --save_interval 5", "runs/gpt"),
        ("checkpoint.save=/new", "/new/run"),
        ("checkpoint.save=null", "runs/gpt"),
        ("--save msc://bucket/gpt --save-interval 9", "runs/gpt"),
        ("--save model.pt", "runs/gpt"),
        ("", "runs/gpt"),
    ],
)
def test_nodes_meet_in_save_unless_the_run_began_elsewhere(
    tmp_path, monkeypatch, arguments, expected
):
    monkeypatch.chdir(tmp_path)
    Path("runs/gpt").mkdir(parents=True)
    earlier = {"script": {"arguments": ["--save", "/old", "--save-interval", "9"]}}
    write_settings(Path("runs/gpt/config.yaml"), yaml.safe_dump(earlier))
    assert shared_run_dir(Script("gpt.py", tuple(arguments.split()), 0)) == Path(expected)
