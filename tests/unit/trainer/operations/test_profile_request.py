"""With which step `everstep profile` asks ranks to begin."""

from types import SimpleNamespace

from journals import entry_of

from everstep.elastic.run_files.job_stats import JobStats
from everstep.trainer.operations.profile import profile_request


def test_ranks_begin_after_the_steps_that_are_not_committed_yet():
    stats = JobStats(
        active=4, plan=entry_of("plan", {"generation": 1}), line={"step": 99, "seconds": 5.0}
    )
    stats.time_breakdown.add(entry_of("snapshot_interval", {"steps": 10}))
    job = SimpleNamespace(stats=stats, step=100)
    assert profile_request(job, ["all"], 3).first_step > 100 + 2 * 10
    assert profile_request(job, ["1"], 3).first_step == 100
