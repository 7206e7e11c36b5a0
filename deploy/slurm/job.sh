#!/bin/bash
# A batch script that holds your flags itself, and so needs no job file. Put them in place of $ARGS.
# It is a shorter form of what `everstep slurm` prints. Unlike that, it does not requeue the job if
# srun itself dies. docs/slurm.md explains it.
#SBATCH --nodes=32 --gpus-per-node=8 --exclusive --mem=0 --time=4:00:00
#SBATCH --no-kill --requeue --open-mode=append

# everstep writes its exit code to this file, whether the job should run again, how soon, and which nodes to avoid.
export EVERSTEP_END_FILE=$PWD/runs/gpt/allocations/end-$SLURM_JOB_ID-${SLURM_RESTART_COUNT:-0}
job=$SLURM_JOB_ID
[ "$job" != "${SLURM_ARRAY_JOB_ID:-}" ] || job=${job}_$SLURM_ARRAY_TASK_ID    # that ID names the whole array
export SLURM_JOB_END_TIME=$(SLURM_TIME_FORMAT=%s squeue -h -o %e -j "$job" || echo "$SLURM_JOB_END_TIME")
trap : TERM USR1    # keep this shell alive while the job saves

# With these variables, neither a reset connection to one slurmstepd nor, at sites with
# TaskPluginParam=OOMKillStep, one out-of-memory kill ends the tasks on all nodes. Slurm does not
# document the first, so set it only for srun. Without the first three options, one lost node or
# exited task ends them all.
SLURM_PTY_PORT=0 SLURM_OOM_KILL_STEP=0 \
    srun --no-kill --kill-on-bad-exit=0 --wait=0 --ntasks-per-node=1 --cpu-bind=none \
    everstep megatron --slurm --nnodes 32 --run-dir runs/gpt --set slurm.requeue_to_grow=true \
    pretrain_gpt.py $ARGS --save checkpoints --load checkpoints

code=$? again= changes=
[ -z "${EVERSTEP_SINGLE_NODE:-}" ] || exit "$code"    # the job that replaces a lost node ends here
if [ -s "$EVERSTEP_END_FILE" ]; then
    { read -r code again; read -r changes; } < "$EVERSTEP_END_FILE"
elif [ "$code" = 75 ]; then
    again=yes    # the storage has failed, so that file could not be written
else
    exit 1
fi
if [ "$again" ] && [ "$(squeue -h -o %T -j "$job")" = RUNNING ]; then
    trap '' TERM
    # The changes ask for a start in ten seconds. If your site's epilog takes longer, Slurm holds the
    # job for two minutes. To allow for that, loop over ${changes/now+10/now+45} instead.
    scontrol requeue "$job" && for change in $changes; do scontrol update "JobId=$job" "$change"; done
fi
exit "$code"
