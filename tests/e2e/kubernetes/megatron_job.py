"""The manual's Helm commands and values for a small job."""

import shlex
from pathlib import Path

from tests.e2e.kubernetes.release import FIRST_VALUES, WAIT_SECONDS
from tests.emulator import ROOT

INSTALL = "helm install run1 helm/everstep -f job-values.yaml"
UPGRADE = "helm upgrade run1 helm/everstep -f job-values.yaml --timeout 30m"
TIMEOUT = f"--timeout={WAIT_SECONDS}s"
PODS = "run1-agent", "run1-controller", "run1-etcd"
EXAMPLE = shlex.split((ROOT / "examples/megatron_script/args.txt").read_text(), comments=True)
VALUES = FIRST_VALUES | {
    "nodes": 2,
    "gpusPerNode": 2,
    "script": str(Path(__file__).with_name("pretrain_paced.py")),
    "args": f"""{shlex.join(EXAMPLE)} --num-layers 1 --micro-batch-size 1 --global-batch-size 4
        --train-iters 100000 --lr-decay-style constant
        --save /data/checkpoints --load /data/checkpoints --save-interval 100000""",
    "job": {
        # For so small a model, dropping the replica would be faster.
        "megatron": {"damaged_replicas": "guest", "network_gbps": 1e12},
    },
}
