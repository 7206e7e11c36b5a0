"""How the recovery benchmark counts what a kill costs."""

from benchmarks.lib.lost_training import lost_training


def ends(first_at, iterations, ranks=4):
    """An iteration takes 3 s on four ranks, and 4 s on three."""
    return [
        {"event": "step", "rank": 0, "ranks": ranks, "iteration": it, "at": at}
        for count, it in enumerate(iterations)
        for at in [first_at + count * 12 / ranks]
    ]


KILLED = [*ends(3, range(1, 11)), {"event": "kill", "at": 31}]


def test_restart_costs_its_pause_and_the_repeated_iterations():
    assert lost_training(KILLED + ends(133, range(6, 9))) == (100, 15, 0, 0)


def test_training_on_also_costs_the_slower_iterations_and_the_rejoin():
    lost = lost_training(KILLED + ends(43, range(11, 32), ranks=3) + ends(156, range(32, 35)))
    assert lost == (10, 0, 20, 30)
    assert lost.total == 162 - 34 * 3


def test_nothing_is_counted_until_the_job_is_whole_again():
    smaller = KILLED + ends(43, range(11, 32), ranks=3)
    for records in KILLED[:-1], KILLED, smaller, smaller + ends(156, [32]):
        assert lost_training(records) is None
