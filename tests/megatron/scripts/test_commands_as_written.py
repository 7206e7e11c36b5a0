"""Commands that torchrun accepts train and recover without being rewritten."""

import sys

import pytest

from tests.add_ons import add_on
from tests.emulator import ROOT
from tests.gpu.stock_megatron.oracle import FOCAL, words
from tests.gpu.stock_megatron.results import reports_beyond
from tests.megatron.support.installation import find_optional_packages
from tests.megatron.support.jobs import TINY, kill, run_job
from tests.megatron.support.nodes import FLAGS, Nodes, environment
from tests.support.launcher import lose

__all__ = ["environment"]
pytestmark = pytest.mark.chaos

COMMAND = """#!{python}
import sys
sys.path.append({packages!r})
from team import main
if __name__ == "__main__":
    sys.exit(main())
"""
TEAM = """
import os, runpy, sys
is_preloaded = "modelopt" in sys.modules
import modelopt, megatron.training, torch
runs = 0

def main():
    global runs
    runs += 1
    assert runs == 1 and torch.cuda.is_available()
    assert sys.argv[0] == f"{{sys.path[0]}}/train-gpt" == os.path.abspath("bin/train-gpt")
    with open("starts", "a") as file:
        print(is_preloaded, os.environ["LOCAL_RANK"], torch.cuda.current_device(), file=file)
    runpy.run_path({script!r}, run_name="__main__")
"""


def test_console_script_whose_library_asks_for_the_gpu_recovers_in_place(stock, tmp_path):
    packages = tmp_path / "site-packages"
    packages.mkdir()
    (packages / "team.py").write_text(TEAM.format(script=str(FOCAL)))
    # Standbys preload a library of this name.
    (packages / "modelopt.py").write_text("import torch\ntorch.cuda.current_device()")
    command = tmp_path / "bin/train-gpt"
    command.parent.mkdir()
    command.write_text(COMMAND.format(python=sys.executable, packages=str(packages)))
    command.chmod(0o755)
    faults = [kill(2, "backward", replica=1, heal_at_step=0)]
    job = run_job(
        tmp_path,
        *TINY,
        script="--no-python bin/train-gpt",
        faults=faults,
        settings=["parallel.min_replicas=2"],
    )
    assert [step["loss"] for step in job.run.steps] == stock(*TINY, ranks=2).losses, job.run.output
    starts = (tmp_path / "starts").read_text().splitlines()
    assert sorted(starts) == ["True 0 0", "True 0 0", "True 1 1", "True 1 1"]
    first, second = job.processes
    assert first[0] == second[0] and first[1] != second[1]
    assert not reports_beyond(stock(*TINY, ranks=2), job.reports)


def test_nodes_and_their_replacement_log_under_their_own_names(
    stock, environment, tmp_path, monkeypatch
):
    monkeypatch.syspath_prepend(add_on("optional"))
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    def start(node, time):
        line = words(
            f"megatron --nnodes 2 --nproc-per-node 1 --node-rank {node}",
            f"--master-addr {nodes.site.master}",
            "--set health.progress_floor_seconds=600 --set parallel.min_replicas=2",
            f"--log-dir {time} --run-dir run {ROOT}/tests/e2e/slurm/pretrain_gated.py",
            *FLAGS,
            f"--save save --save-interval 4 --tensorboard-dir save/{time} --wandb-exp-name {time}",
        )
        nodes.running[node] = nodes.site.launch(node, line, [find_optional_packages])

    def logged(time):
        events = EventAccumulator(str(tmp_path / "save" / time)).Reload()
        return {point.step for point in events.Scalars("learning-rate")}

    expected = stock(*FLAGS, ranks=2).losses
    with Nodes(tmp_path, 2) as nodes:
        nodes.hold_at(7)
        start(0, "09.30.00")
        start(1, "09.30.01")
        nodes.train_until(7)
        lose(nodes.running.pop(1))
        start(1, "11.00.00")
        nodes.finish(expected)
    assert logged("09.30.01") | logged("11.00.00") == {*range(1, 17)}
    assert min(logged("11.00.00")) > 5, "The job resumes from a snapshot."
    assert not nodes.job.entries("restart")
