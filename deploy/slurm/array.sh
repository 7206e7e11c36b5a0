#!/bin/bash
# A job whose nodes are the tasks of a job array, for sites where no job may submit another. Put
# your flags in place of $ARGS. When a node is lost, even the first, Slurm starts a queued task,
# which takes its place while the others train. If you let one more task run than the job has nodes,
# it waits as a spare, which also replaces a frozen node.
#
# Eleven minutes before the first task's time limit, the job saves, and the next tasks resume it,
# until the array is used up. Keep that notice above checkpoint.grace_seconds. A halt is final. While
# no job runs, end the array with scancel.
#
# An array has these limits:
#
# - Tasks are not gang-scheduled. If some are still queued after ten minutes, a new run is refused,
#   and a saved one starts without them or leaves the work to the next tasks.
# - Slurm places each task without regard to the topology. Where it sets up IMEX per job, as on
#   NVL72, tasks cannot use NVLink between them.
# - The slurm.* settings do not apply, and no node is excluded. One with a broken GPU stays until you
#   drain it in Slurm and cancel its task, and one that cannot start uses up task after task.
# - New tasks run no etcd, so losing two of a launch's first three nodes costs a start.
#SBATCH --array=0-999%32 --nodes=1 --gpus-per-node=8 --exclusive --mem=0 --time=24:00:00
#SBATCH --no-requeue --signal=USR1@660

trap : TERM USR1    # keep this shell alive while the job saves
SLURM_OOM_KILL_STEP=0 srun --ntasks-per-node=1 --cpu-bind=none \
    everstep megatron --nnodes 32 --rdzv-backend c10d --rdzv-id "$SLURM_ARRAY_JOB_ID" --run-dir runs/gpt \
    pretrain_gpt.py $ARGS --save checkpoints --load checkpoints
code=$?

# The job has completed, was stopped or refused, or has halted or failed.
case $code in 0 | 2 | 3 | 4 | 17) scancel --state=PENDING "$SLURM_ARRAY_JOB_ID" ;; esac
exit "$code"
