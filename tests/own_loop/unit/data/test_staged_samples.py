"""Across stages, no token of a data set is repeated or skipped."""

import json
from collections import Counter
from functools import partial
from pathlib import Path

import pytest
from data_sets import numbered, write_set
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from everstep.elastic.protocol.data_order import data_step
from everstep.ntp.layout.ranges import Range
from everstep.trainer.config.file import load
from everstep.trainer.config.ramp import batch_size
from everstep.trainer.config.stages import data_order, in_data_steps
from everstep.trainer.data.errors import DataError
from everstep.trainer.data.token_file import open_tokens
from everstep.trainer.own_loop.config.changes import paths_of
from everstep.trainer.own_loop.data.documents import Documents
from everstep.trainer.own_loop.data.identity import fingerprints
from everstep.trainer.own_loop.data.permutation import among_first, permuted
from everstep.trainer.own_loop.data.samples import open_samples
from everstep.trainer.own_loop.script.task import Task

DEMO = Path(__file__).parents[4] / "configs/demo.yaml"
with_files = settings(deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])


def job(blend, stages, *more):
    own = ["model.vocab_size=30000", "train.seq_length=5", "train.global_batch_size=4"]
    data = json.dumps({"blend": blend})
    return load(DEMO, [*own, f"data={data}", f"train.stages={json.dumps(stages)}", *more])


def read(config, steps):
    samples = open_samples(config)
    batches = (samples.read(n, range(batch_size(config.train, n))) for n in range(steps))
    return [[each.tolist() for each in batch.values()] for batch in batches]


@pytest.fixture
def blend(tmp_path):
    """Makes a blend of the data sets a, b and c. A token's ten thousands name its data set."""
    sets = {
        name: write_set(tmp_path / name, numbered([37, 2, 0, 90, 11] * 8, 10000 * number))
        for number, name in enumerate("abc")
    }
    return lambda **weights: [{"path": sets[name], "weight": w} for name, w in weights.items()]


@given(st.integers(1, 300), st.sampled_from([0, 7, 2**64 - 1]), st.data())
def test_the_first_places_of_an_order_are_found_at_once(size, key, data):
    count = data.draw(st.integers(0, size))
    found = among_first(count, size, key).nonzero()[0]
    assert found.tolist() == sorted(permuted(place, size, key) for place in range(count))


@with_files
@given(
    lengths=st.lists(st.integers(0, 30), min_size=1, max_size=20),
    stages=st.lists(st.tuples(st.integers(1, 9), st.integers(0, 12)), min_size=2, max_size=5),
    is_cached=st.booleans(),
)
def test_an_epoch_has_each_token_once_whatever_the_lengths(tmp_path, lengths, stages, is_cached):
    lengths = [*lengths, 10]
    file, total = open_tokens(write_set(tmp_path / "set", numbered(lengths))), sum(lengths)
    cache = tmp_path / "cache" if is_cached else None
    source, seen, used = None, [], 0
    # The last stage lasts until the epoch ends.
    for length, samples in [*stages, (stages[0][0], total)]:
        whole = Range(0, len(lengths))
        source = (
            source.continued(used, length) if source else Documents(file, whole, length, 3, cache)
        )
        used = min(samples, (total - len(seen) - 1) // length)
        seen += [token for n in range(used) for token in source.sample(n)[:-1].tolist()]
        if total - len(seen) <= length:
            break
    assert len(seen) == len(set(seen)) >= total - length
    following = [source.sample(used + n)[:-1].tolist() for n in range(source.samples)]
    assert len({token for each in following for token in each}) == source.samples * length


def test_longer_samples_keep_the_text_together_that_is_left(tmp_path):
    file = open_tokens(write_set(tmp_path / "set", numbered([10000])))
    longer = Documents(file, Range(0, 1), 10, 3).continued(20, 100)
    samples = [longer.sample(number).tolist() for number in range(97)]
    assert sum(each != list(range(each[0], each[0] + 101)) for each in samples) <= 20


def test_a_data_set_continues_where_an_earlier_stage_left_it(blend):
    stages = [{"from_step": 3, "blend": blend(c=1, a=2)}]
    stages += [{"from_step": 7, "blend": blend(b=5, a=1, c=1), "global_batch_size": 7}]
    staged = [each for batch in read(job(blend(a=3, b=1), stages), 12) for each in batch]
    whole = [each for batch in read(job(blend(a=1, b=1, c=1), []), 30) for each in batch]
    for number, count in enumerate([9 + 11 + 5, 3 + 25, 5 + 5]):
        ours, theirs = ([e for e in some if e[0] // 10000 == number] for some in (staged, whole))
        assert ours == theirs[:count]


def test_no_token_comes_twice_where_blend_and_length_change(blend):
    stages = [{"from_step": 3, "blend": blend(c=1, a=2), "seq_length": 13}]
    stages += [{"from_step": 7, "blend": blend(b=5, a=1, c=1)}, {"from_step": 9, "seq_length": 8}]
    batches = read(job(blend(a=3, b=1), stages), 20)
    assert [len(batch[0]) - 1 for batch in batches] == [5] * 3 + [13] * 6 + [8] * 11
    counts = Counter(token for batch in batches for each in batch for token in each[:-1])
    assert set(counts.values()) == {1}


def test_a_stage_that_keeps_blend_and_length_changes_no_sample(blend):
    stages = [{"from_step": 2, "learning_rate": 1e-5}, {"from_step": 5, "blend": blend(a=4, b=3)}]
    assert read(job(blend(a=4, b=3), stages), 9) == read(job(blend(a=4, b=3), []), 9)
    grows = job(blend(a=4, b=3), [{"from_step": 3, "global_batch_size": 6}])
    ramp = "train.batch_ramp=[{samples: 4, steps: 3}]", "train.global_batch_size=6"
    assert read(grows, 9) == read(job(blend(a=4, b=3), [], *ramp), 9)


@given(st.sets(st.integers(0, 12)))
@with_files
def test_a_stage_begins_at_its_step_whatever_is_left_out(blend, left_out):
    train = job(blend(a=1), [{"from_step": 5, "global_batch_size": 9}]).train
    ranges = tuple(Range(each, each + 1) for each in sorted(left_out))
    sizes = [batch_size(in_data_steps(train, ranges), data_step(n, ranges)) for n in range(9)]
    assert sizes == [4] * 5 + [9] * 4


def test_data_that_a_stage_cannot_use_are_found_at_the_start(blend):
    with pytest.raises(DataError, match=r"stage 2: Documents 0 to 39 .* = 5001"):
        stages = [{"from_step": 3, "seq_length": 9}, {"from_step": 50, "seq_length": 5000}]
        open_samples(job(blend(a=1), stages))
    with pytest.raises(DataError, match=r"stage 1: nowhere\.idx does not exist"):
        open_samples(job(blend(a=1), [{"from_step": 50, "path": "nowhere"}]))


def test_a_data_set_cannot_start_over_under_another_path(blend):
    (part,) = blend(a=1)
    folder, name = part["path"].rsplit("/", 1)
    with pytest.raises(DataError, match=r"stage 1: .*/\./a has the same data as .*Use the path"):
        open_samples(job([part], [{"from_step": 3, "path": f"{folder}/./{name}"}]))


def test_only_stages_that_change_the_samples_have_the_data_opened_again(blend):
    def order(*stages):
        return data_order(job(blend(a=1), stages).train)

    longer = {"from_step": 9, "seq_length": 7}
    assert order({"from_step": 3, "learning_rate": 1e-5}, longer) == order(longer)
    assert order() != order(longer) != order(longer | {"from_step": 8})


def test_data_that_are_opened_again_must_be_those_that_the_job_was_given(blend, tmp_path):
    first, later = job(blend(a=1), []), job(blend(a=1), [{"from_step": 3, "blend": blend(b=1)}])
    sources = fingerprints(later, paths_of(later))
    restaged = partial(Task(first).restaged, open_samples(first), later.train, sources)
    assert restaged().read(3, [0])[0].tolist() == read(later, 4)[3][0]
    write_set(tmp_path / "b", numbered([99, 99]))
    with pytest.raises(DataError, match="b on this node differs"):
        restaged()
