"""Command lines and code, as `everstep update` changes them."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from everstep.elastic.config.command_line import amended, differences
from everstep.trainer.script import code_changes
from everstep.trainer.script.code_archive import CodeSnapshot

LINE = "config.yaml --lr=1e-3 --bf16 --data-path 0.5 a 0.5 b --eps -1e-3 optimizer.lr=3"


@pytest.mark.parametrize(
    ("given_", "changes"),
    [
        ("--lr 1e-4", ["--lr: 1e-3 -> 1e-4"]),
        ("--lr 1e-3 --bf16", []),
        ("--data-path 1 c", ["--data-path: 0.5 a 0.5 b -> 1 c"]),
        ("--eps -2", ["--eps: -1e-3 -> -2"]),
        ("optimizer.lr=1", ["optimizer.lr: 3 -> 1"]),
        ("--iterations-to-skip 5 6", ["--iterations-to-skip 5 6 is added"]),
    ],
)
def test_a_flag_takes_the_place_of_the_one_of_its_name(given_, changes):
    new = amended(LINE.split(), given_.split())
    assert [*map(str, differences(LINE.split(), new))] == changes
    assert new[0] == "config.yaml" and len(set(new) & {"--lr", "--lr=1e-3"}) == 1


@pytest.mark.parametrize(
    ("line", "given_", "new"),
    [
        ("--config a.yaml seed=1", "--config b.yaml", "--config b.yaml seed=1"),
        ("--opt a.b=1 c.d=2 --x", "--opt a.b=3", "--opt a.b=3 c.d=2 --x"),
        ("--m a --x --m b", "--m b", "--m b --x"),
    ],
)
def test_other_options_stay_in_their_places(line, given_, new):
    assert amended(line.split(), given_.split()) == tuple(new.split())
    assert len([*differences(line.split(), new.split())]) == 1


def test_a_whole_new_line_shows_what_it_leaves_out():
    assert [*map(str, differences(["--bf16", "--lr", "1"], ["--lr", "1"]))] == ["--bf16 is removed"]


def test_a_value_without_a_flag_is_refused():
    with pytest.raises(ValueError, match=r"other\.py does not follow a flag"):
        amended(LINE.split(), ["other.py", "--lr", "1"])


FILES = st.dictionaries(st.sampled_from(["/a.py", "/b.py", "/c/d.py"]), st.binary(max_size=2))


@given(FILES, FILES)
def test_the_changes_make_the_new_code_of_the_old(before, after):
    old, new = CodeSnapshot("/a.py", "/", before), CodeSnapshot("/a.py", "/", after)
    encoded = code_changes.encoded_changes(old, new)
    assert code_changes.with_changes(old, encoded) == new
    assert bool(encoded) == (before != after)
