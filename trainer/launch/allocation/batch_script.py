"""Writes the Slurm batch script that ``everstep slurm`` prints."""

from __future__ import annotations

import re
import shlex
from collections.abc import Sequence
from pathlib import Path

from everstep.elastic.allocation.allocation import Allocation
from everstep.elastic.allocation.slurm import SRUN_OPTIONS, SRUN_VARIABLES
from everstep.trainer.config.run import RunConfig
from everstep.trainer.launch.exit_codes import REQUEUE, ExitCode
from everstep.trainer.launch.reading.read_job import load_job_file

RETRIES = 3
"""The most times that the job is requeued because srun died, counted since its last checkpoint."""
SCRIPT = """\
#!/bin/bash
#SBATCH --job-name={job}
#SBATCH --exclusive{memory}
# Nodes beyond those that the job needs are spares.
#SBATCH --nodes={nodes}
# A lost node does not end the job.
#SBATCH --no-kill
# The job resumes in a new allocation, and appends to the same output file.
#SBATCH --requeue
#SBATCH --open-mode=append
{options}
cd {folder} || exit 2
# All nodes must see this directory. Each node writes its log there.
run_dir={run_dir}
# The job writes its exit code to this file, because srun reports only that of its worst task.
export EVERSTEP_END_FILE=$run_dir/allocations/end-$SLURM_JOB_ID-${{SLURM_RESTART_COUNT:-0}}
# The ID of an array's last task would name all its tasks.
job=$SLURM_JOB_ID
[ "$job" != "${{SLURM_ARRAY_JOB_ID:-}}" ] || job=${{job}}_$SLURM_ARRAY_TASK_ID
# The job saves a checkpoint shortly before this time, which older versions of Slurm do not pass.
export SLURM_JOB_END_TIME=$(SLURM_TIME_FORMAT=%s squeue -h -o %e -j "$job" ||
  echo "$SLURM_JOB_END_TIME")

# After scancel or a preemption, this shell must keep running until the job has saved.
trap : TERM USR1 USR2
# With these variables, a reset connection to one node or a worker that runs out of host memory
# does not make Slurm kill the tasks on all nodes.
{variables} \\
  srun {srun} --ntasks-per-node=1 --cpu-bind=none --label \\
  {command} --run-dir "$run_dir"{target}
code=$? again= changes=
# To replace a lost node, the job submits this script again for a single node, where it ends here.
[ -z "${{EVERSTEP_SINGLE_NODE:-}}" ] || exit "$code"
if [ -s "$EVERSTEP_END_FILE" ]; then
  {{ read -r code again; read -r changes; }} < "$EVERSTEP_END_FILE"
elif [ "$code" = {requeue} ]; then
  # The job could not write that file.
  again=yes
elif [ "$code" != 0 ] && [ "$code" != {refused} ]; then
  # srun died, or all tasks were killed. Requeue at most {retries} times from the same checkpoint.
  saved=$(tac "$run_dir/journal.jsonl" 2> /dev/null |
    grep -om 1 '"event":"checkpoint","step":[0-9]*')
  saved="checkpoint ${{saved##*:}}" deaths=$run_dir/allocations/srun-died-$SLURM_JOB_ID
  mkdir -p "$run_dir/allocations" && echo "$saved" >> "$deaths" &&
    [ "$(grep -cx "$saved" "$deaths")" -le {retries} ] && again=yes
  echo "srun ended with code $code before the job did." >&2
  [ "$again" ] || echo "Not requeued: no new checkpoint after {retries} requeues." >&2
fi

# A job that was cancelled, or that Slurm requeues by itself, is no longer RUNNING.
if [ "$again" ] && [ "$(squeue --noheader --format=%T --jobs "$job")" = RUNNING ]; then
  # The requeue signals this shell, which has yet to exclude broken nodes and set the start time.
  trap '' TERM
  scontrol requeue "$job" &&
    for change in $changes; do scontrol update "JobId=$job" "$change"; done
fi
exit "$code"
"""


def planned(path: Path, overrides: Sequence[str], options: Sequence[str]) -> RunConfig:
    """Return the job's configuration for the largest node count that the sbatch `options` allow.

    Raises ValueError if the job does not fit on that many nodes.
    """
    words = " ".join(("", *options, ""))
    nodes = re.findall(r" (?:-N|--nodes)[= ]?(?:\d+-)?(\d+) ", words)
    gpus = re.findall(r" (?:--gpus-per-node[= ]|--gres[= ]gpu:)(?:\S+:)?(\d+) ", words)
    devices = int(gpus[-1]) if gpus else None
    count = max(1, int(nodes[-1])) if nodes else load_job_file(path, overrides).cluster.nodes
    asked = Allocation("the allocation (-N)", count, 0, "", devices or None, "", is_slurm=True)
    return load_job_file(path, overrides, allocation=asked)


def batch_script(
    config: RunConfig,
    command: Sequence[str],
    run_dir: Path,
    options: Sequence[str],
    target: Sequence[str] = (),
) -> str:
    """Return the batch script that runs `command`, --run-dir and `target` on each node.

    The sbatch `options` override those of the script. Raises ValueError if they are not options.
    """
    if options and (not options[0].startswith("-") or "\n" in "".join(options)):
        raise ValueError(
            f"{shlex.join(options)}: These are not sbatch options. Give options such as -t 4:00:00."
        )
    variables = dict(SRUN_VARIABLES)
    if any(word.startswith("--oom-kill-step") for word in options):
        del variables["SLURM_OOM_KILL_STEP"]
    lines = (("\n#SBATCH " if word[:1] == "-" else " ") + shlex.quote(word) for word in options)
    return SCRIPT.format(
        job=config.job,
        memory="" if any(word.startswith("--mem") for word in options) else " --mem=0",
        nodes=config.cluster.nodes,
        options=f"# Your own options, such as --gpus-per-node and --time:{''.join(lines)}\n",
        folder=shlex.quote(str(Path.cwd())),
        run_dir=shlex.quote(str(run_dir.absolute())),
        variables=" ".join(f"{name}={value}" for name, value in variables.items()),
        refused=int(ExitCode.REFUSED),
        requeue=REQUEUE,
        retries=RETRIES,
        srun=" ".join(SRUN_OPTIONS),
        command=shlex.join(command),
        target="".join(f" {shlex.quote(word)}" for word in target),
    )
