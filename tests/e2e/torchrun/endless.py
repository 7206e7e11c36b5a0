"""A small job with one emulated GPU on each node, which trains until its test stops it."""

import os

import pytest
import yaml

from tests.e2e.torchrun.jobs import Job
from tests.emulator import ROOT
from tests.emulator.environment import variables
from tests.gpu.stock_megatron.jobs import LOCAL_LAYERS, SMALL
from tests.gpu.stock_megatron.oracle import connections, run_stock, words
from tests.support.launcher import EVERSTEP, launch

PACED = ROOT / "tests/megatron/support/programs/pretrain_paced.py"
# One, two or three replicas can share the batch. Their checkpoints would lose dropout masks, and
# Adam would amplify the rounding of tiny gradients.
FLAGS = f"""{SMALL} {LOCAL_LAYERS} --num-layers 1 --micro-batch-size 1 --global-batch-size 6
--hidden-dropout 0 --attention-dropout 0 --lr 1e-3 --adam-eps 1e-3
--train-iters 100000 --eval-iters 0 --eval-interval 100000"""


def node_variables(gpus=1):
    """What a node's environment needs for this job."""
    path = {"PATH": f"{EVERSTEP.parent}:{os.environ['PATH']}"}
    return variables(gpus) | connections() | path


class EndlessJob(Job):
    def arguments(self, flags=""):
        """The script's arguments. Unless `flags` say otherwise, it saves only when it is asked."""
        saved = self.folder / "saved"
        return words(FLAGS, f"--save {saved} --load {saved} --save-interval 100000", flags)

    def write(self, flags="", nodes=2, cluster=(), **sections):
        """Write the job file."""
        settings = {
            "job": "run1",
            "script": {"path": str(PACED), "arguments": self.arguments(flags)},
            "cluster": {"nodes": nodes, "devices_per_node": 1, **dict(cluster)},
            # Each step is committed at once, so that a test need not wait for a snapshot.
            "megatron": {"max_snapshot_overhead": None},
            "slurm": {"sinfo_seconds": 1},
        }
        self.config.write_text(yaml.safe_dump(settings | sections))
        return self

    def launch(self, name, *command):
        """Like `launch`, with the output in a file, since it would fill a pipe."""
        redirected = "sh", "-c", 'exec "$@" >> "$0" 2>&1', self.folder / f"{name}.out"
        return launch(command, redirected)

    def check_like_stock(self):
        """Assert that the job has lost no committed step, and has stock Megatron's losses."""
        assert not any(each["steps"] for each in self.entries("taken_back"))
        steps = self.steps()
        assert [line["step"] for line in steps] == [*range(len(steps))]
        stock = run_stock(self.folder / "stock", FLAGS, f"--exit-interval {len(steps)}")
        assert [line["loss"] for line in steps] == pytest.approx(stock.losses, abs=1e-4)
