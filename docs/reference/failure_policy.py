"""The part of recovery.md on the failure policy, from the controller's table."""

from docs.reference.text import blocks, table
from everstep.elastic.controller.megatron.policy.history import FEW_STEPS, MEMORY_STEPS
from everstep.elastic.controller.megatron.policy.table import FRESH_LOOK, GROWTH, TABLE

INTRODUCTION = f"""
## When a failure repeats

If a failure comes back, the job first tries without whatever may cause it, which is called a
[ban](#bans). Then it pauses and retries, and only then does it halt. For example, if one GPU raises
the same error twice in iteration 500, the job bans that GPU. If the error keeps coming on
others, the script is at fault, so the job lifts the ban, saves and halts.

An *attempt* lasts from one start or recovery of the ranks to the next. It is judged by its first
error (`attempt_failed` in the journal), and not by the aborts and lost connections that follow. The
table uses these terms:

- Errors are *the same* if they differ only in numbers. Kills, lost nodes, injected faults and
  errors that name ECC, an uncorrectable NVLink error or an XID never are, because the job has not
  caused them.
- A job *keeps failing* if the same error comes twice in one iteration, or three times with at most
  {FEW_STEPS} iterations in between. Up to {MEMORY_STEPS} may lie in between if an exception comes
  equally many iterations after each start, as from the capture of a CUDA graph. It also keeps
  failing if more than `health.max_fruitless_recoveries` recoveries in a row commit no iteration.
- A *storage error* is an I/O error, a stale handle, a full disk, a bus error, or a timeout or
  connection error of a client such as boto3, also as the cause of another exception. Any other
  `OSError`, such as a missing file, counts only once the job has trained, since at the start it is
  most likely a typo.

The first row that applies decides:
"""
REST = f"""
Before the first ban or pause for a repeated error, the agents write the snapshot to `--save`, so a
job that is killed while it waits resumes from there. While it retries, it looks for a suspect again
after every {FRESH_LOOK} attempts, because an outage may leave one node behind with a stale mount.

An outage's 30 minutes run from its first error in the present iteration. If each attempt still
commits a few iterations, or if nodes keep dropping out, the job gets
`health.max_fruitless_recoveries` attempts as well.

So does a job at the [level `restarts`](forks.md), whose iterations are unknown. There, three exits
in a row count as a repeated error, unless the command ran for `health.progress_initial_seconds` in
between.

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
| Nodes left out to find a bad link | As in the first row, and at least four times as long as the \
failures are apart |
| A straggler | Ten times `health.straggler_seconds`, and twice as long each time |
| Reduced TP, after a guest failed in its first iteration or ran out of memory | A day |
| Snapshots, after one that the job took itself did not load | A day |
| Snapshots that do not fit into host memory | Until a later recovery has enough memory |
| A kind of recovery that [failed its check](recovery.md#how-a-recovery-is-checked), or guests \
that the script rules out | Until the next start, because time does not change the script |
| A feature with a [bug](recovery.md#errors-in-everstep-itself) | Until the next start |

A ban is a suspicion, so it records no [bad node](bad-nodes.md), and a job that cannot train without
banned GPUs uses them. `EverstepSuspectGpusTrain` then names them. If they are suspected of wrong
results, the job also runs no guests meanwhile, so that Megatron checks and reruns their every
iteration.
"""


def part() -> str:
    """The part's Markdown."""
    rows = ((row.when, row.then) for row in TABLE)
    return blocks(INTRODUCTION, table(["What happened", "What the job does"], rows), REST)
