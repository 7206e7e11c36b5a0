"""Which groups may stand in for the job-wide one, and which may connect late."""

import pytest

from everstep.trainer.features.in_place.communicators.agreement import Inventory
from everstep.trainer.features.in_place.communicators.grid import is_grid
from everstep.trainer.features.in_place.communicators.sharing import may_connect_late

ROWS, COLUMNS = [[0, 1, 4, 5], [2, 3, 6, 7]], [[0, 2], [1, 3], [4, 6], [5, 7]]
ALONE = [[rank] for rank in range(8)]


def test_two_replicas_with_stages_form_a_grid():
    assert is_grid(ROWS, COLUMNS, 8)


@pytest.mark.parametrize(
    ("rows", "columns"),
    [
        pytest.param([], COLUMNS, id="before all groups exist"),
        pytest.param(ROWS[:1], COLUMNS, id="some ranks have no row"),
        pytest.param(ROWS * 2, COLUMNS * 2, id="created twice"),
        pytest.param(ROWS, [[0, 1], [2, 3], [4, 6], [5, 7]], id="a column within a row"),
        pytest.param([range(8)], ALONE, id="one replica"),
        pytest.param(ALONE, [range(8)], id="one rank in each replica"),
    ],
)
def test_other_groups_form_no_grid(rows, columns):
    assert not is_grid(rows, columns, 8)


def test_a_group_that_may_begin_with_a_message_connects_at_once():
    groups = "EXPERT_DATA_PARALLEL_GROUP", "PIPELINE_MODEL_PARALLEL_GROUP", "default_pg", "None"
    assert [*map(may_connect_late, groups)] == [True, False, False, False]


def test_one_rank_can_keep_a_group_apart_on_all():
    new, survivor = Inventory(), Inventory(has_trained=True, apart=frozenset(["default_pg"]))
    assert Inventory.merged([new, survivor, Inventory(has_trained=True)]) == survivor
