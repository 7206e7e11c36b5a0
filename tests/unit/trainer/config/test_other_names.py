"""The error for a name of Megatron-LM or torchtitan suggests everstep's name."""

from pathlib import Path

import pytest

from everstep.trainer.config.file import ConfigError, load
from everstep.trainer.config.other_names import OTHER_NAMES
from everstep.trainer.config.schema import all_settings

ROOT = Path(__file__).parents[4]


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
    with pytest.raises(
        ConfigError, match=rf"{typed}: There is no such setting. Did you mean {ours}\?"
    ):
        load(ROOT / "configs/job.yaml", [f"{typed}=1"])


@pytest.mark.parametrize("section", ["", "train."])
def test_gradient_accumulation_is_explained(section: str) -> None:
    with pytest.raises(ConfigError, match=r"steps follows from train\.global_batch_size, "):
        load(ROOT / "configs/job.yaml", [f"{section}gradient_accumulation_steps=4"])


def test_every_setting_in_the_table_exists() -> None:
    assert OTHER_NAMES.keys() <= {each.name for each in all_settings()}
