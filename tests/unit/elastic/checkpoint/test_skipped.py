"""Skipped checkpoints leave Megatron's reach, and its tracker stays consistent."""

import os
import zipfile

import pytest
from failing_storage import failing_reads

from everstep.elastic.checkpoint.megatron_tracker import (
    BACKENDS,
    TRACKER,
    TRAIN_STATE,
    folder_of,
    iterations,
    latest_iteration,
    mend_tracker,
    point_tracker_at,
)
from everstep.elastic.checkpoint.skipped import (
    NON_PERSISTENT,
    SKIPPED,
    set_abandoned_aside,
    set_aside,
)


def save(root, *numbers):
    for number in numbers:
        (folder := folder_of(root, number)).mkdir()
        (folder / BACKENDS).touch()
        with zipfile.ZipFile(folder / "train_state.pt", "w") as archive:
            archive.writestr("state/data/0", number.to_bytes(8, "little"))
        point_tracker_at(root, number)


@pytest.mark.parametrize(
    ("iteration", "left"), [(30, [10, 20, 30]), (10, [10]), (15, [10]), (5, [])]
)
def test_newer_checkpoints_are_moved_and_the_tracker_follows(tmp_path, iteration, left):
    save(tmp_path, 10, 20, 30)
    folder_of(tmp_path, 40).mkdir()
    set_aside(tmp_path, iteration)
    assert iterations(tmp_path) == [*left, 40], "an interrupted save stays"
    assert left + iterations(tmp_path / SKIPPED) == [10, 20, 30]
    assert latest_iteration(tmp_path) == max(left, default=None)


def test_an_iteration_that_is_skipped_twice_is_kept_twice(tmp_path):
    for name in "iter_0000020", "iter_0000020.1":
        save(tmp_path, 20)
        assert set_aside(tmp_path, 10) == [tmp_path / SKIPPED / name]


def test_an_interrupted_move_can_be_repeated(tmp_path):
    save(tmp_path, 10, 20)
    with failing_reads(".partial"), pytest.raises(OSError, match="Input/output"):
        set_aside(tmp_path, 10)
    set_aside(tmp_path, 10)
    assert (latest_iteration(tmp_path), iterations(tmp_path / SKIPPED)) == (10, [20])


@pytest.mark.parametrize("names", [[TRACKER], [TRAIN_STATE], [TRACKER, TRAIN_STATE]])
def test_an_empty_tracker_is_written_again(tmp_path, names):
    save(tmp_path, 10)
    for name in names:
        os.truncate(tmp_path / name, 0)
    mend_tracker(tmp_path, 10)
    assert (tmp_path / TRACKER).read_text() == "10" and zipfile.is_zipfile(tmp_path / TRAIN_STATE)


def test_the_base_of_a_fine_tuning_run_stays(tmp_path):
    save(tmp_path, 1000, 10, 20)
    set_aside(tmp_path, 10)
    assert (iterations(tmp_path), latest_iteration(tmp_path)) == ([10, 1000], 10)


def test_the_progress_of_a_frozen_model_is_rewound(tmp_path):
    point_tracker_at(tmp_path, 20)
    set_aside(tmp_path, 10)
    assert latest_iteration(tmp_path) == 10


def test_a_rollback_rewinds_bridges_tracker_and_non_persistent_checkpoints(tmp_path):
    save(tmp_path, 10, 20)
    (tmp_path / TRACKER).unlink()
    (other := tmp_path / NON_PERSISTENT).mkdir()
    save(other, 27)
    assert len(set_abandoned_aside(str(tmp_path), 15, 26)) == 2
    assert (latest_iteration(tmp_path), latest_iteration(other)) == (10, None)
    assert (tmp_path / TRAIN_STATE).exists()


def test_the_tracker_can_return_to_a_checkpoint_in_the_torch_format(tmp_path):
    (folder_of(tmp_path, 10) / "mp_rank_00").mkdir(parents=True)
    save(tmp_path, 20)
    set_abandoned_aside(str(tmp_path), 15, 21)
    assert latest_iteration(tmp_path) == 10


@pytest.mark.parametrize("is_relative", [True, False])
def test_a_linked_checkpoint_is_still_reached_after_its_move(tmp_path, is_relative):
    save(tmp_path, 10, 20)
    kept = folder_of(tmp_path, 20).rename(tmp_path / "kept")
    folder_of(tmp_path, 20).symlink_to("kept" if is_relative else kept)
    (moved,) = set_aside(tmp_path, 10)
    assert moved.samefile(kept) and iterations(tmp_path) == [10]
