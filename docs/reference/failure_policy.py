"""The part of failures.md on the failure policy, from the controller's table."""

from docs.reference.text import blocks, table
from everstep.elastic.controller.megatron.policy.history import FEW_STEPS, MEMORY_STEPS
from everstep.elastic.controller.megatron.policy.table import FRESH_LOOK, GROWTH, TABLE

INTRODUCTION = f"""
## When a failure repeats

If a failure comes back, the job changes something, then waits, and halts last. Errors of storage
and the network get 30 minutes (`checkpoint.timeout_seconds`), and any error gets at least the
restarts that you allow with `--max-restarts`. Without that option, a plain bug in your script ends
the job after two attempts, plus one for each suspect that it tries to do without.

What counts is the first real error, without the aborts and lost connections that it caused. The
journal has it as `attempt_failed`. Errors that differ only in numbers are the same error. Kills,
lost nodes, injected faults and errors that name ECC, NVLink or an XID are no errors of the job, so
they never count as the same one.

A job *keeps failing* if the same error comes twice in one iteration, or three times with at most
{FEW_STEPS} iterations in between, or if more than `health.max_fruitless_recoveries` recoveries in a
row commit no iteration. For an exception that comes equally many iterations after each start, as
from the capture of a CUDA graph, up to {MEMORY_STEPS} iterations may lie in between. The first row
that applies decides:
"""
REST = f"""
Before the first ban or pause for a repeated error, the agents write the snapshot to `--save`, so a
job that is killed while it waits resumes from there. While it retries, it looks for a suspect again
after every {FRESH_LOOK} attempts, because an outage may leave one node behind with a stale mount.

An error of storage is an I/O error, a stale handle, a full disk, a bus error, or a timeout or
connection error of a client such as boto3, also as the cause of another exception.
Another `OSError`, such as a missing file, counts as one
only once the job has trained, since at the start it is most likely a typo. The 30 minutes run from
the first such error in the present iteration. If each attempt still commits a few iterations, or if
nodes keep dropping out, the job gets `health.max_fruitless_recoveries` attempts as well.

At the [level `restarts`](forks.md), no iterations are known. There, three exits in a row count as a
repeated error, unless the command ran for `health.progress_initial_seconds` in between. As it may
have advanced, an outage gets `health.max_fruitless_recoveries` attempts besides its 30 minutes.

### Bans

`everstep status` lists what the job does without, with the reason and the remedy. So do the
journal's `bans` event and the metric `everstep_bans`. Attempts and bans survive a change of the
leading controller, and are forgotten when you start the job again. An [update](updates.md) lifts
the bans of the table above, except those of GPUs, of recovery in place and for bugs.

| What is banned | How long |
| --- | --- |
| GPUs, nodes or reduced TP, by the table above | 10 minutes (`health.flap_window_seconds`), and \
{GROWTH} times as long after each relapse, up to a day. The ban is lifted at once if the error \
comes back without the suspect. |
| GPUs that had too many [transient errors](numerics.md) | `rerun.transient_window_seconds` after \
the last one |
| A GPU that fails again within `health.flap_window_seconds` of its return (*quarantine*) | \
`health.quarantine_seconds`, and twice as long each time, up to `health.quarantine_max_seconds` |
| A node that fails the pair test | Until it passes. It is tested again after the same times as in \
the first row. |
| Nodes that the job tries without | As in the first row, and at least four times as long as the \
failures are apart |
| A straggler | Ten times `health.straggler_seconds`, and twice as long each time |
| Reduced TP, after a guest failed in its first iteration or ran out of memory | A day |
| Snapshots that do not fit into host memory | Until a later recovery has enough memory |
| A kind of recovery that [failed its check](failures.md#how-a-recovery-is-checked), or guests \
that the script rules out | Until the next start, because time does not change the script |
| A feature with a [bug](failures.md#errors-in-everstep-itself) | Until the next start |

A ban is a suspicion, so it records no [bad node](bad-nodes.md), and a job that cannot train without
banned GPUs uses them. `EverstepSuspectGpusTrain` then names them. If they are suspected of wrong
results, the job also runs no guests meanwhile, so that Megatron checks and reruns their every
iteration.
"""


def part() -> str:
    """The part's Markdown."""
    rows = ((row.when, row.then) for row in TABLE)
    return blocks(INTRODUCTION, table(["What happened", "What the job does"], rows), REST)
