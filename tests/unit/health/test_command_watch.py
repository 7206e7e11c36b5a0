"""The signs that a command without heartbeats hangs."""

from everstep.health.command_watch import CommandWatch, Signs, StoppedProcess

STOPPED = [StoppedProcess(7, 1.5)]


def reports(times, written=int, stopped=lambda _: ()):
    watch = CommandWatch(stopped_seconds=10, silent_seconds=60, tick_seconds=1, now=0)
    looks = ((at, watch.look(at, written(at), stopped(at))) for at in times if watch.is_due(at))
    return {at: signs for at, signs in looks if signs is not None}


def test_a_stopped_process_is_reported_once():
    assert reports(range(100), stopped=lambda _: STOPPED) == {12: Signs(stopped_pid=7)}


def test_brief_stops_and_tracers_are_no_hang():
    assert not reports(range(100), stopped=lambda at: STOPPED if at % 10 else ())
    assert not reports(range(100), stopped=lambda at: [StoppedProcess(7, at / 100)])


def test_the_beginning_and_the_end_of_silence_are_reported():
    found = reports(range(100), written=lambda at: int(at >= 80))
    assert found == {62: Signs(is_silent=True), 80: Signs()}


def test_time_in_which_the_whole_job_was_suspended_does_not_count():
    # Slurm stops the command two seconds before the processes that ignore SIGTSTP.
    times = *range(7), *range(9000, 9020)
    assert not reports(times, lambda _: 0, lambda at: STOPPED if 4 <= at <= 9000 else ())
