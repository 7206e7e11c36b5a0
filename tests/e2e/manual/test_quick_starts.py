"""The commands of the README and the first commands of each page of docs/ work as they are printed.

They run in a shell, in a folder with a stored run. A new command in such a place is run too, unless
`NOT_RUN` says why it cannot be.
"""

import json
import os
import re
import shlex
import shutil
import subprocess
from pathlib import Path

import pytest
from typer.main import get_command

from everstep.trainer.cli.main import app
from tests.support.launcher import EVERSTEP

ROOT = Path(__file__).parents[3]
STORED_RUN = ROOT / "tests/released/1b928f8/megatron_loop/run"
PROGRAM = r"(venv/bin/)?(everstep|torchrun|make|git|pip|python|sbatch|srun|docker|helm|etcdctl|\.) "
NOT_RUN = {
    r"git clone|pip |python -m (pip|venv)|\. ": "installs; make test-wheel does so",
    r"make |everstep (demo|gpu-check)": "CI runs these targets, and through them the commands",
    r"docker |helm |etcdctl ": "needs a daemon or a cluster, and has tests of its own",
    r"sbatch |.*--submit|.*status runs/job$": "needs Slurm: tests/e2e/slurm submits such a script",
    r"torchrun ": "needs 30 hosts; tests/e2e/torchrun runs it",
    r"everstep megatron": "needs Megatron-LM and Python 3.12: tests/e2e/scripts",
    r"everstep emulate": "needs Megatron-LM: make test-wheel runs it with the example",
    r"everstep logs": "needs the logs of ranks: tests/megatron/shrinking",
    r"everstep verify": "needs GPUs: tests/megatron/operations/test_verify.py",
    r"everstep (inject|chaos|update|scale|status job.yaml)": "needs a running job, or minutes",
    r"everstep (controller|agent|stop|drain|profile)": "needs an etcd, or a running job",
    r"python -m deploy": "needs a checkout: tests/e2e/monitoring checks the rules",
    r"everstep (rollback|checkpoint save)": "needs a running job: tests/megatron",
    r".*(hf:HuggingFaceTB|data/chat)": "needs the Hub; the tests of the examples do the same",
    r"(srun .*)?everstep health": "depends on the devices of the host",
}
WHOLE = (
    "README.md",
    "failures.md",
    "monitoring.md",
    "multi-node.md",
    "on-call.md",
    "resume.md",
)
"""All blocks of these pages are checked, and not only the first."""


def commands_of(page):
    """The commands in a page's first block that has any, or all those of a page in `WHOLE`."""
    text = re.sub(r" *\\\n *", " ", page.read_text(encoding="utf-8"))
    blocks = re.findall(r"^```(?:sh|diff)\n((?:.*\n)*?)```|((?:^    \S.*\n)+)", text, re.M)
    found = []
    for block in blocks:
        lines = (re.sub(r"^[ +]+| +#.*", "", line) for line in "".join(block).splitlines())
        found += [line for line in lines if re.match(PROGRAM, line)]
        if found and page.name not in WHOLE:
            break
    return found


def cases(is_run):
    for page in [ROOT / "README.md", *sorted(ROOT.glob("docs/**/*.md"))]:
        for line in commands_of(page):
            if is_run == any(re.match(pattern, line) for pattern in NOT_RUN):
                continue
            if is_run or re.match(r"(venv/bin/)?everstep ", line):
                yield pytest.param(page, line, id=f"{page.name}: {line}")


def shell(line, folder):
    environment = os.environ | {"PATH": f"{EVERSTEP.parent}:{os.environ['PATH']}"}
    ended = subprocess.run(
        ["bash", "-o", "pipefail", "-c", line],
        cwd=folder,
        env=environment,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
    )
    assert ended.returncode == 0, f"{line}\n{ended.stdout}{ended.stderr}"


@pytest.fixture(scope="module")
def prepared(tmp_path_factory):
    """A folder with finished runs, and the files that the pages ask for."""
    folder = tmp_path_factory.mktemp("quick-start")
    for name in "mine", "other":
        shutil.copytree(STORED_RUN, folder / "runs" / name)
    shutil.copytree(ROOT / "tests/released/3f491d9/runs/tokens", folder / "runs/old")
    (folder / "texts").mkdir()
    (folder / "texts/a.jsonl").write_text('{"text": "one two"}\n')
    words = {"[UNK]": 0, "<|endoftext|>": 1, "one": 2, "two": 3}
    tokenizer = {
        "pre_tokenizer": {"type": "Whitespace"},
        "model": {"type": "WordLevel", "vocab": words, "unk_token": "[UNK]"},
    }
    (folder / "tokenizer.json").write_text(json.dumps(tokenizer))
    shutil.copy(ROOT / "configs/llama-3.1-70b.yaml", folder / "job.yaml")
    (folder / "docs").mkdir()
    (folder / "configs").symlink_to(ROOT / "configs")
    (folder / "venv").symlink_to(EVERSTEP.parents[1])
    return folder


@pytest.mark.chaos
@pytest.mark.parametrize(("page", "line"), [*cases(is_run=True)])
def test_a_command_works(page, line, prepared, tmp_path):
    shutil.copytree(prepared, tmp_path, symlinks=True, dirs_exist_ok=True)
    if line.startswith("everstep data inspect"):
        shell(commands_of(page)[0], tmp_path)
    shell(line.replace("RUN_DIR", "runs/mine"), tmp_path)


@pytest.mark.parametrize(("page", "line"), [*cases(is_run=False)])
def test_a_command_that_cannot_run_here_has_valid_options(page, line):
    command, words = get_command(app), shlex.split(line)[1:]
    while hasattr(command, "commands"):
        command = command.commands[words.pop(0)]
    assert command.make_context(command.name, words).args == []
