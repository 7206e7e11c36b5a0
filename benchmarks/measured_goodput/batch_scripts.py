"""Each launcher's batch script. None holds more nodes than it trains on."""

from __future__ import annotations

from pathlib import Path

from benchmarks.measured_goodput.schedules import Schedule
from everstep.elastic.allocation.requeues import EARLY_START
from tests.e2e.marathon.job import NODES
from tests.e2e.slurm.cluster import Slurm
from tests.integration.store.servers import free_ports

EVERSTEP = "everstep"
TORCHRUN = "torchrun"
FT_LAUNCHER = "ft_launcher"

PEERS_SAVE_INTERVAL = 5
"""Young's formula gives about this many iterations, for the schedule's rate of failures.

All save synchronously, since an asynchronous saver's imports take longer than these tiny saves.
"""
LOCAL_DISKS = "local"
"""The folder that has a folder for each node, which is lost with it."""

# These are the two commands of docs/slurm.md, without any setting.
_WRITE_EVERSTEPS = """everstep megatron --dry-run --nnodes {nodes} --nproc-per-node 1 \
    {script} $ARGS > job.yaml
everstep slurm job.yaml --run-dir runs/gpt -N {nodes} --gpus-per-node 1
"""

# The peers save and exit as before a time limit, and requeue as everstep does. Their usual flag,
# --exit-duration-in-mins, could hit the iteration of a local checkpoint, and then saves no other.
# An array's task that joins later must not have the flag.
_LIMIT = f"""if ((SLURM_RESTART_COUNT == 0 && SLURM_ARRAY_TASK_ID < {NODES})); then
    ARGS+=" --exit-interval {2 * PEERS_SAVE_INTERVAL - 1}"
fi"""
_REQUEUE = f"""trap '' TERM
scontrol requeue $SLURM_JOB_ID && scontrol update JobId=$SLURM_JOB_ID {EARLY_START}"""

# torchrun restarts ranks inside the allocation. A lost node ends only the step, since Slurm's own
# requeue would hold the job for two minutes. If the ranks shared their agent's store, they would
# find the stale keys of their previous start. The job accepts a smaller allocation, which works
# only because its batch divides among fewer replicas.
_TORCHRUN = """#!/bin/bash
#SBATCH --nodes={min_nodes}-{nodes} --gpus-per-node=1 --exclusive
#SBATCH --no-kill --requeue --open-mode=append
{limit}
export TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1
srun --ntasks-per-node=1 --cpu-bind=none bash -c 'exec python -m torch.distributed.run \
    --nnodes $SLURM_NNODES --nproc-per-node 1 --max-restarts 10 --local-addr 127.0.0.1 \
    --rdzv-backend c10d --rdzv-id $SLURM_JOB_ID --rdzv-endpoint 127.0.0.1:{port} \
    --rdzv-conf is_host=$((SLURM_NODEID == 0)) \
    {script} $ARGS --save-interval {interval}'
{requeue}
"""

# As in NVRx's reference deployment, each node is a task of a job array. The queued tasks are cold
# spares, which join the running launchers without a requeue. The replication factor must divide
# the number of ranks, and each launcher needs an address of its own. The timeouts are five
# iterations, by NVRx's own safety factor. The slow first iteration is outside the sections.
_FT_LAUNCHER = """#!/bin/bash
#SBATCH --array=0-9%{nodes} --nodes=1 --gpus-per-node=1 --exclusive --requeue --open-mode=append
{limit}
srun --ntasks-per-node=1 --cpu-bind=none python -m nvidia_resiliency_ext.fault_tolerance.launcher \
    --nnodes {nodes} --nproc-per-node 1 --max-restarts 10 \
    --local-addr 127.0.0.$((SLURM_ARRAY_TASK_ID + 1)) \
    --rdzv-id $SLURM_ARRAY_JOB_ID --rdzv-endpoint 127.0.0.1:{port} \
    --rdzv-conf is_host=$((SLURM_ARRAY_TASK_ID == 0)),join_timeout=1200 \
    --ft-rank-section-timeouts setup:900,step:20,checkpointing:20 \
    --ft-rank-out-of-section-timeout 100 \
    {script} $ARGS --enable-ft-package --ft-num-warmup-iters 1 \
    --non-persistent-ckpt-type local --non-persistent-save-interval {interval} \
    --non-persistent-local-ckpt-dir {disks}/$SLURMD_NODENAME \
    --replication --replication-jump 1 --replication-factor {nodes}
{requeue}
"""


def batch_script(
    launcher: str, schedule: Schedule, script: Path, slurm: Slurm, folder: Path
) -> str:
    """Return what to submit in `folder` to train with `script`, whose flags are in ARGS."""
    if launcher == EVERSTEP:
        commands = _WRITE_EVERSTEPS.format(nodes=NODES, script=script)
        return str(slurm("bash", "-ec", commands, cwd=folder)) + "\n"
    template = _FT_LAUNCHER if launcher == FT_LAUNCHER else _TORCHRUN
    return template.format(
        nodes=NODES,
        min_nodes=NODES - 1,
        port=free_ports(1)[0],
        script=script,
        interval=PEERS_SAVE_INTERVAL,
        disks=LOCAL_DISKS,
        limit=_LIMIT if schedule.has_limit_and_kill else "",
        requeue=_REQUEUE,
    )
