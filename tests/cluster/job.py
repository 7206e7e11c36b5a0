"""A small job for the real cluster: the manual's first values, on two nodes with one GPU each."""

import copy
import shlex
import shutil

from tests.e2e.kubernetes import megatron_job
from tests.e2e.kubernetes.release import FIRST_VALUES, Release
from tests.emulator import ROOT

SMALL_REQUESTS = {
    "agent": {"resources": {"requests": {"cpu": "500m", "memory": "1Gi"}}},
    "controller": {"resources": {"requests": {"cpu": "250m"}}},
    "etcd": {"resources": {"requests": {"cpu": "250m"}}},
}
"""A node has only the machine's cores and memory."""
SOURCES = "tests/e2e/kubernetes/pretrain_paced.py", "examples/megatron_script/pretrain.py"
VALUES = {
    **FIRST_VALUES,
    **SMALL_REQUESTS,
    "nodes": 2,
    "gpusPerNode": 1,
    "script": f"/data/code/{SOURCES[0]}",
    "args": f"""{shlex.join(megatron_job.EXAMPLE)} --num-layers 1 --tensor-model-parallel-size 1
        --micro-batch-size 1 --global-batch-size 2 --train-iters 100000 --lr-decay-style constant
        --save /data/checkpoints --load /data/checkpoints --save-interval 100000""",
}


class RealRelease(Release):
    def __init__(self, cluster, values):
        super().__init__(cluster, cluster.pods, copy.deepcopy(values))
        if values["script"] == VALUES["script"]:
            for source in SOURCES:
                copied = cluster.data / "code" / source
                copied.parent.mkdir(parents=True, exist_ok=True)
                shutil.copy(ROOT / source, copied)

    def exec(self, *command, exit_codes=(0,)):
        words = "exec", "deploy/run1-controller", "--", *command
        return self.cluster.kubectl(*words, exit_codes=exit_codes)

    def check_no_step_is_lost(self, before):
        """Assert that the job has kept the steps that it had committed `before`, and all since."""
        steps = self.steps()
        assert steps[: len(before)] == before
        assert [line["step"] for line in steps] == [*range(len(steps))]
        assert not any(plan["lost_steps"] for plan in self.entries("plan"))
        assert not any(entry["steps"] for entry in self.entries("taken_back"))
