"""The sweep leaves out no flag without a reason, and finds the fewest flags behind a fault."""

from argparse import ArgumentParser
from fnmatch import filter as matching
from functools import cache
from itertools import combinations

import pytest

from tests.gpu.sweep.catalog import JOBS
from tests.gpu.sweep.comparison import narrowed
from tests.gpu.sweep.jobs import as_text
from tests.gpu.sweep.untried import UNTRIED

PATTERNS = " ".join(UNTRIED.values()).split()


@cache
def all_and_tried():
    """A flag counts as tried where a job gives it another value than its default."""
    from megatron.training.arguments import add_megatron_arguments

    parser = add_megatron_arguments(ArgumentParser(add_help=False, allow_abbrev=False))
    flags = {action.option_strings[0][2:]: action for action in parser._actions}
    defaults, tried = vars(parser.parse_args([])), set()
    for job in JOBS.values():
        values = vars(parser.parse_args(as_text(job.flags).split()))
        for name, action in flags.items():
            is_given = not job.flags.keys().isdisjoint(action.option_strings)
            if is_given and values.get(action.dest) != defaults.get(action.dest):
                tried.add(name)
    return {*flags}, tried


def test_every_flag_is_tried_or_has_a_reason():
    flags, tried = all_and_tried()
    excused = {name for pattern in PATTERNS for name in matching(flags, pattern)}
    assert not flags - tried - excused, "Add these to a job in catalog.py, or to untried.py."
    assert len(tried) >= 550


def test_every_reason_is_about_a_flag_that_is_not_tried():
    flags, tried = all_and_tried()
    assert not [pattern for pattern in PATTERNS if not matching(flags - tried, pattern)]


@pytest.mark.parametrize("count", [0, 1, 2, 3])
def test_narrowing_finds_just_the_lines_that_cause_a_fault_together(count):
    for causes in combinations(range(9), count):
        assert narrowed([*range(9)], {*causes}.issubset) == [*causes]
