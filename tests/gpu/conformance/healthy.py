"""The oracle for jobs in which nothing fails: everstep must take nothing from them."""

import re
from statistics import median

from tests.gpu.conformance.comparison import check
from tests.gpu.conformance.observations import journal_of, output_of

TROUBLE = """failure attempt_failed retry script_error hang stalled connection_lost quiesce restart
rollback recovery_checked gpus_blamed quarantined steps_corrupt replicas_differ controller_error
checkpoint_given_up proof gpu_proven errors_kept check_off"""
"""The journal's events that tell of a recovery or of blame."""


def check_healthy(scenario, folder):
    """Return what the user observes under everstep."""
    (seen,) = check(scenario, folder)
    ranks = scenario.nodes * scenario.ranks
    starts = (folder / "everstep/start-1/starts").read_text().split()
    assert sorted(map(int, starts)) == [*range(ranks)], f"These ranks started: {starts}"
    entries = journal_of(folder / "everstep/job")
    trouble = [each for each in entries if _is_trouble(each, scenario)]
    assert not trouble, trouble
    assert sum(each["event"] == "plan" for each in entries) == 1
    return seen


def _is_trouble(entry, scenario):
    if entry["event"] == "bans":
        # Files under --save may cost a level of protection, which the journal lists as a ban.
        allowed = [] if scenario.snapshots else [("snapshots", "rank")]
        return any((ban["subject"], ban["source"]) not in allowed for ban in entry["bans"])
    if entry["event"] == "anomaly":
        is_blame = entry["device"] or entry["diagnosis"] in ("transient", "persistent")
        return is_blame or entry["action"] != "continue"
    return entry["event"] in TROUBLE.split()


def check_spike(scenario, folder):
    """torchrun's log must show a real spike, and everstep must have noticed it."""
    line = r" iteration +(\d+)/.* lm loss: (\S+) .* grad norm: (\S+)"
    logged = re.findall(line, output_of(folder / "torchrun/start-1"))
    iterations, *curves = zip(*logged, strict=True)
    first = iterations.index(str(scenario.spike - 2))
    for curve in curves:
        values = [*map(float, curve)]
        rise = max(values[first:]) / median(values[first - 8 : first])
        assert 5 < rise < 1000, rise
    entries = journal_of(folder / "everstep/job")
    reported = [each["step"] + 1 for each in entries if each["event"] == "anomaly"]
    assert any(abs(each - scenario.spike) <= 3 for each in reported), reported
