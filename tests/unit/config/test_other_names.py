"""Who types a name of Megatron-LM or torchtitan is told ours."""

import re
from pathlib import Path

import pytest

from everstep.trainer.config.file import ConfigError, load
from everstep.trainer.config.other_names import OTHER_NAMES
from everstep.trainer.config.schema import all_settings

ROOT = Path(__file__).parents[3]


@pytest.mark.parametrize(
    ("typed", "ours"),
    [
        ("train.lr", "train.learning_rate"),
        ("model.tensor-model-parallel-size", "parallel.tensor"),
        ("optimizer.weight_decay", "train.weight_decay"),
        *((other, ours) for ours, others in OTHER_NAMES.items() for other in others),
    ],
)
def test_the_refusal_names_our_setting(typed: str, ours: str) -> None:
    with pytest.raises(ConfigError, match=rf"{typed}: no such setting; did you mean {ours}\?"):
        load(ROOT / "configs/job.yaml", [f"{typed}=1"])


def test_the_page_has_the_same_table_of_settings_that_exist() -> None:
    lines = (ROOT / "docs/coming-from.md").read_text().splitlines()
    rows = [re.findall(r"`(.+?)`", line) for line in lines if line.startswith("| `")]
    assert {ours: tuple(others) for ours, *others in rows} == OTHER_NAMES
    assert OTHER_NAMES.keys() <= {each.name for each in all_settings()}
