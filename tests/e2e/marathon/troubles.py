"""The troubles that need no particular cluster.

A trouble is a function of the `Course` and a random generator. It begins while the job trains, and
returns once the harm is done. The course then waits for the recovery.
"""

from tests.e2e.marathon.course import SLOW_PACE_SECONDS
from tests.e2e.marathon.job import SAVE_INTERVAL


def kill_rank(course, rng):
    rank = rng.randrange(course.ranks)
    course.process_of(rank).kill()
    course.say(f"  Killed rank {rank}.")


def kill_rank_in_save(course, rng):
    iteration = (course.iteration // SAVE_INTERVAL + 1) * SAVE_INTERVAL
    folder = course.job.checkpoints / f"iter_{iteration:07}"
    course.job.set_pace(0)
    course.until(f"the save of iteration {iteration}", folder.exists)
    kill_rank(course, rng)
    course.job.set_pace(SLOW_PACE_SECONDS)
