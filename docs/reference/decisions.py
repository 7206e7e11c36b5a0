"""The page of the tables that decide what follows a failed plan, and what a launch continues."""

from docs.reference.text import blocks, table
from everstep.elastic.controller.policy.history import FEW_STEPS
from everstep.elastic.controller.policy.table import TABLE as AFTER_FAILURE
from everstep.elastic.controller.workers.bans import GROWTH
from everstep.trainer.launch.resuming.table import TABLE as AT_LAUNCH

FAILURES = f"""
## When a failure repeats

If a failure comes back, the job first tries without whatever may cause it, which is called a
[ban](#bans). Then it pauses and retries, and only then does it halt.

An *attempt* lasts from one start or recovery of the ranks to the next, and is judged by its first
error. A job *keeps failing* if the same error comes twice in one iteration, or three times with at
most {FEW_STEPS} iterations in between. Kills, lost nodes and hardware errors do not count, because
the job has not caused them. It also keeps failing if more than `health.max_fruitless_recoveries`
recoveries in a row commit no iteration. The first row that applies decides:
"""
BANS = f"""
Before the first ban or pause for a repeated error, the agents write the snapshot to `--save`, so a
job that is killed while it waits resumes from there.

### Bans

`everstep status` lists each ban with its reason and remedy. A new start forgets those of the table
above, and an [update](resume.md#change-flags-or-code-while-the-job-runs) lifts those of layouts.

| What is banned | How long |
| --- | --- |
| GPUs, nodes or reduced TP, by the table above | 10 minutes (`health.flap_window_seconds`), and \
{GROWTH} times as long after each relapse, up to a day. The ban is lifted at once if the error \
comes back without the suspect. |
| GPUs without which a [repeated NaN](numerics.md) was gone | `rerun.transient_window_seconds` |
| A GPU that fails again within `health.flap_window_seconds` of its return (*quarantine*) | \
`health.quarantine_seconds`, and twice as long each time, up to `health.quarantine_max_seconds` |
| A node that fails the pair test | Until it passes. It is tested again after the same times as in \
the first row. |
| A straggler | Ten times `health.straggler_seconds`, and twice as long each time, up to a day |
| Reduced TP, after a guest (a replica at reduced TP) failed in its first iteration or \
ran out of memory | A day |

A ban is a suspicion, so it records no [bad node](on-call.md#remember-bad-nodes), and a job that
cannot train without banned GPUs uses them.
"""
LAUNCHES = """
## What a run resumes from

A launch compares its command with the stored run and with Megatron's tracker file, and the first
row that applies decides. State that is *moved aside* goes to `everstep/skipped/` in `--save` once
the ranks have loaded their own, so a launch that fails before it trains leaves the run as it was.
"""


def page() -> str:
    """Return the Markdown of decisions.md."""
    return blocks(
        "# Decision tables",
        FAILURES,
        table(["What happened", "What the job does"], ((it.when, it.then) for it in AFTER_FAILURE)),
        BANS,
        LAUNCHES,
        table(["What the launch finds", "The job"], ((it.when, it.then) for it in AT_LAUNCH)),
    )
