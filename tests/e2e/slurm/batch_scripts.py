"""The manual's batch scripts, for a small job."""

import re
from pathlib import Path

import pytest

from tests.emulator import ROOT
from tests.gpu.stock_megatron.jobs import LOCAL_LAYERS, SMALL, TUNED

PAGE = (ROOT / "docs/slurm.md").read_text()
SCRIPTS = ROOT / "deploy/slurm"
STEPS = 16
FLAGS = (
    SMALL,
    TUNED,
    LOCAL_LAYERS,
    f"--train-iters {STEPS} --save-interval 100 --eval-interval 100",
)
# A rank that the test holds must not count as hung.
SETTINGS = "--set health.progress_floor_seconds=600"


@pytest.fixture
def has_gpus():
    return True


def commands_of_the_manual():
    """The commands with which the Slurm page begins, for two nodes with one GPU each."""
    commands = re.search(r"```sh\n(.*?)```", PAGE, re.S)[1]
    for old, new in {
        "--nnodes 32 --nproc-per-node 8": f"--nnodes 2 --nproc-per-node 1 {SETTINGS}",
        "-N 32 --gpus-per-node 8": "-N 2 --gpus-per-node 1",
        "runs/gpt": "run",
        "pretrain_gpt.py": str(Path(__file__).with_name("pretrain_gated.py")),
    }.items():
        assert old in commands
        commands = commands.replace(old, new)
    return commands


def script_of_the_manual(nodes=2, spares=1, settings=SETTINGS):
    """The batch script that the page links to, for nodes with one GPU each."""
    script = (SCRIPTS / "job.sh").read_text()
    for old, new in {
        "--nodes=32 --gpus-per-node=8": f"--nodes={nodes}-{nodes + spares} --gpus-per-node=1",
        "--nnodes 32": f"--nnodes {nodes} {settings}",
        "runs/gpt": "run",
        "pretrain_gpt.py": str(Path(__file__).with_name("pretrain_gated.py")),
    }.items():
        assert old in script
        script = script.replace(old, new)
    return script


def array_script_of_the_manual(program, nodes, settings=SETTINGS):
    """The job array that the page links to, for nodes with one GPU each."""
    script = (SCRIPTS / "array.sh").read_text()
    for old, new in {
        "%32 --nodes=1 --gpus-per-node=8": f"%{nodes} --nodes=1 --gpus-per-node=1",
        "--nnodes 32": f"--nnodes {nodes} {settings}",
        "runs/gpt": "run",
        "pretrain_gpt.py": str(program),
    }.items():
        assert old in script
        script = script.replace(old, new)
    return script


def in_apptainer(script):
    """Add the manual's words for Apptainer, and its lines for a container without Slurm."""
    lines = re.search(r"```bash\n(export EVERSTEP_HOST_PIPES.*?)```", PAGE, re.S)[1]
    container = re.search(r"srun \.\.\. (apptainer exec .*) \\\n", PAGE)[1]
    head, srun, rest = script.partition("SLURM_PTY_PORT=0")
    return head + lines + srun + rest.replace("everstep megatron", f"{container} everstep megatron")


def chained(script):
    """Add the manual's lines for a chain to its script."""
    lines = re.search(r"```bash\n(chain=.*?)```", PAGE, re.S)[1]
    head, last_if, rest = script.rpartition("\nif ")
    return f"{head}\n{lines}{last_if}{rest}"
