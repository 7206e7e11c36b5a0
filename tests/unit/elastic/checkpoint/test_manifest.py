"""Records of a checkpoint: their files, their order, and what they refuse."""

from __future__ import annotations

import json
import subprocess
import sys
from itertools import pairwise

import pytest
from builders import model_shape
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace
from saved import manifest

from benchmarks.lib.layouts import vacate
from benchmarks.lib.shapes import atom_counts
from everstep.elastic.checkpoint.manifest import (
    FORMAT,
    CheckpointId,
    ChunkRecord,
    DamagedCheckpoint,
    Manifest,
    NewerFormat,
    StateKind,
    checkpoint_id,
    decode,
    differences,
    encode,
    newest_first,
    saved_tensors,
    surplus,
    uncovered,
)
from everstep.ntp.layout.boxes import boxes_of
from everstep.ntp.layout.geometry import SlotRef, full_layout

SHAPE = model_shape()
LAYOUT = vacate(full_layout(atom_counts(SHAPE), 2, 2), SlotRef(1, 0))
MANIFEST = manifest(SHAPE, LAYOUT)
SOME = settings(derandomize=True, deadline=None)


def test_a_manifest_is_json_and_comes_back_as_it_was() -> None:
    data = encode(MANIFEST)
    assert json.loads(data)["step"] == 9
    assert decode(data, Manifest) == MANIFEST


def test_every_flipped_bit_and_every_cut_of_a_manifest_is_found() -> None:
    data = encode(MANIFEST)
    damaged = [data[:at] for at in range(len(data))]
    for at in range(len(data)):
        flipped = bytearray(data)
        flipped[at] ^= 1 << at % 8
        damaged.append(bytes(flipped))
    for each in damaged:
        with pytest.raises(DamagedCheckpoint):
            decode(each, Manifest)


def test_the_weights_digest_of_the_first_format_is_not_compared() -> None:
    first = replace(MANIFEST, format=1, weights_digest="0123456789abcdef")
    assert decode(encode(first), Manifest).weights_digest is None
    now = replace(first, format=FORMAT)
    assert decode(encode(now), Manifest) == now


def test_a_newer_format_is_refused_as_such() -> None:
    newer = encode(replace(MANIFEST, format=FORMAT + 1))
    with pytest.raises(
        NewerFormat, match=f"has format {FORMAT + 1}.* reads only formats up to {FORMAT}"
    ):
        decode(newer, Manifest)


@given(st.integers(0, 10**10), st.integers(1, 10**6))
@SOME
def test_a_folder_is_named_after_step_and_generation(step: int, generation: int) -> None:
    each = CheckpointId(step, generation)
    assert checkpoint_id(each.folder) == each


@pytest.mark.parametrize(
    "name", ["", "step-9-g2", "step-000000009", "step-0000000009-g2", "xstep-000000009-g2"]
)
def test_other_folders_are_no_checkpoints(name: str) -> None:
    assert checkpoint_id(name) is None


def test_the_newest_is_of_the_history_that_went_on() -> None:
    given_up, older, went_on = CheckpointId(30, 2), CheckpointId(10, 2), CheckpointId(20, 5)
    assert newest_first([older, given_up, went_on]) == [went_on, given_up, older]


def test_the_newest_are_kept_and_the_first_after_so_many_steps() -> None:
    saved = [CheckpointId(step, 1) for step in (3, 7, 9, 12, 19, 23, 27)]
    assert [each.step for each in surplus(saved, 2)] == [19, 12, 9, 7, 3]
    assert [each.step for each in surplus(saved, 2, keep_every=10)] == [12, 7, 3]


@given(
    st.sets(st.builds(CheckpointId, st.integers(0, 99), st.integers(1, 3))),
    st.integers(1, 4),
    st.integers(1, 30),
)
@SOME
def test_what_is_kept_stays_kept_once_the_surplus_is_gone(
    saved: set[CheckpointId], keep: int, keep_every: int
) -> None:
    left = saved.difference(surplus(saved, keep, keep_every))
    assert {*newest_first(saved)[:keep]} <= left
    assert surplus(left, keep, keep_every) == ()


def test_the_differences_to_another_model_have_both_shapes() -> None:
    other = saved_tensors(model_shape(vocab=60, layers=1).measured, 1, 1, sequence_parallel=False)
    assert differences(MANIFEST.tensors, MANIFEST.tensors) == ()
    lines = differences(MANIFEST.tensors, other)
    assert "(50, 16) in the checkpoint, (60, 16) in the model" in lines[0]
    assert any("decoder.layers.1" in line and "absent in the model" in line for line in lines)


def test_stages_do_not_matter_to_the_differences() -> None:
    tied = model_shape(tied=True, layers=4)
    whole = saved_tensors(tied.measured, 1, 1, sequence_parallel=False)
    assert differences(whole, saved_tensors(tied.measured, 2, 2, sequence_parallel=False)) == ()
    assert {each.name: each.stage for each in whole}.keys() == {each.name for each in whole}


def chunk(start: int, stop: int) -> ChunkRecord:
    return ChunkRecord("master.a", (start, 0), (stop - start, 2), "float32", 0, 1, "")


@pytest.mark.parametrize(
    "parts",
    [[], [(0, 3)], [(1, 4)], [(0, 2), (3, 4)], [(0, 3), (2, 4)], [(0, 4), (0, 4)], [(0, 5)]],
    ids=str,
)
def test_gaps_and_overlaps_of_regions_are_named(parts: list[tuple[int, int]]) -> None:
    tensor = replace(MANIFEST.tensors[0], name="a", shape=(4, 2), atom_dim=0)
    others = [replace(chunk(0, 4), tensor=kind.of("a")) for kind in StateKind if kind != "master"]
    assert uncovered([tensor], [*others, chunk(0, 2), chunk(2, 4)]) == ()
    (problem,) = uncovered([tensor], [*others, *(chunk(*part) for part in parts)])
    assert problem.startswith("master.a has shape (4, 2), but its chunks are ")


@given(st.data())
def test_any_boxes_are_accepted_exactly_if_they_have_each_element_once(data: st.DataObject) -> None:
    shape = (3, 2, 4)
    cuts = [0, *sorted(data.draw(st.sets(st.integers(1, 23), max_size=4))), 24]
    boxes = [box for start, stop in pairwise(cuts) for box in boxes_of(shape, range(start, stop))]
    # Moving a box keeps the number of elements, so counting them would not find it.
    moved = data.draw(st.sampled_from(boxes))
    start = tuple(data.draw(st.integers(0, a - b)) for a, b in zip(shape, moved.shape, strict=True))
    tensor = replace(MANIFEST.tensors[0], name="a", shape=shape, atom_dim=1)
    chunks = [
        ChunkRecord(kind.of("a"), start if box == moved else box.start, box.shape, "", 0, 1, "")
        for kind in StateKind
        for box in boxes
    ]
    assert len(uncovered([tensor], chunks)) == (0 if start == moved.start else len(StateKind))


def test_regions_of_unknown_tensors_are_named() -> None:
    assert uncovered([], [chunk(0, 4)]) == ("master.a is not a tensor of the model",)


def test_threads_may_be_the_first_to_read_a_manifest() -> None:
    # msgspec crashes if two threads make it examine the same type, so that was done before.
    script = (
        "import sys\n"
        "from everstep.elastic.checkpoint.manifest import Manifest, decode\n"
        "data, seen = sys.stdin.buffer.read(), set()\n"
        "sys.setprofile(lambda frame, *_: seen.add(frame.f_globals.get('__name__')))\n"
        "decode(data, Manifest)\n"
        "sys.setprofile(None)\n"
        "print('everstep.elastic.checkpoint.manifest' in seen, 'msgspec._utils' in seen)\n"
    )
    ended = subprocess.run(
        [sys.executable, "-c", script], input=encode(MANIFEST), capture_output=True, check=True
    )
    assert ended.stdout.split() == [b"True", b"False"]
