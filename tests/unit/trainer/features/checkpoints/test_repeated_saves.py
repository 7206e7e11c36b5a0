"""A step that is repeated keeps its checkpoint only if the first save has finished."""

import os

import pytest
import torch

from everstep.elastic.checkpoint.last_load import LastLoad, write_last_load
from everstep.elastic.checkpoint.megatron_tracker import TRACKER
from everstep.trainer.features.checkpoints.save_files.save_folder import SaveFolder


@pytest.fixture
def weights(tmp_path):
    path = tmp_path / "iter_0000004/mp_rank_00/model_optim_rng.pt"
    path.parent.mkdir(parents=True)
    torch.save({"iteration": 4}, path)
    return path


@pytest.mark.parametrize(("tracked", "is_adopted"), [("4", True), ("2", False), ("", False)])
def test_only_a_checkpoint_that_the_tracker_names_is_adopted(
    tmp_path, weights, tracked, is_adopted
):
    (tmp_path / TRACKER).write_text(tracked)
    assert SaveFolder(str(tmp_path)).adopt(3) == is_adopted
    assert (tmp_path / TRACKER).read_text() == tracked


def test_a_truncated_checkpoint_is_saved_again(tmp_path, weights):
    (tmp_path / TRACKER).write_text("4")
    os.truncate(weights, 100)
    assert not SaveFolder(str(tmp_path)).adopt(3)


@pytest.mark.parametrize(("base", "is_adopted"), [(1000, True), (4, False), (None, False)])
def test_a_fine_tuning_run_adopts_its_own_save_but_no_base(tmp_path, weights, base, is_adopted):
    (tmp_path / TRACKER).write_text("4")
    if base:
        write_last_load(str(tmp_path), LastLoad({}, generation=1, iteration=0, tracked=base))
    assert SaveFolder(str(tmp_path)).adopt(3, has_base=True) == is_adopted
