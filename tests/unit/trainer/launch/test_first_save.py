"""A run keeps its first --save only if the script itself keeps changing the name."""

import pytest

from everstep.trainer.config.script import Script
from everstep.trainer.launch.megatron.first_save import with_first_save

CASES = {
    "a date": ("/ck/0101", "/ck/0102", "/ck/0102", False, True),
    "a time, with more iterations": ("/ck/1200", "/ck/1300", "/ck/1301", True, True),
    "another experiment": ("/ck/a", "/ck/b", "/ck/b", False, False),
    "a numbered experiment": ("/ck/exp1", "/ck/exp2", "/ck/exp2", True, False),
    "another --save": ("/old/1200", "/ck/1300", "/ck/1301", True, False),
}


@pytest.mark.parametrize(("first", "now", "again", "is_new", "keeps"), CASES.values(), ids=CASES)
def test_a_new_experiment_does_not_get_the_old_checkpoints(first, now, again, is_new, keeps):
    def read(save):
        return {"checkpoint": {"location": save}, "megatron": {}}

    script = Script("train.py", ("--save", "/ck"), 1)
    kept = with_first_save(script, read(now), first, lambda: read(again), is_new_command=is_new)
    assert kept == (read(first) if keeps else None)
