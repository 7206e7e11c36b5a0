"""The resume invariants: the settings that determine the training result."""

from __future__ import annotations

import json

import pytest
from builders import DEMO

from everstep.trainer.config.file import load
from everstep.trainer.config.run import RunConfig
from everstep.trainer.config.schema import all_settings
from everstep.trainer.own_loop.model.resume_invariants import (
    changes,
    changes_within,
    resume_invariants,
    settings_digest,
)


def settings(*overrides: str) -> dict[str, object]:
    return dict(resume_invariants(load(DEMO, overrides), "10 bytes, cafe"))


@pytest.mark.parametrize(
    "override",
    [
        "train.micro_batch_size=1",
        "train.weights_digest_every=0",
        "cluster.tensor_across_nodes=true",
        "health.heartbeat_seconds=2.5",
        "checkpoint.every_steps=3",
        "model.recompute_granularity=full",
        "model.kv_channels=8",
    ],
)
def test_how_a_run_is_run_does_not_count(override: str) -> None:
    assert settings(override) == settings()


@pytest.mark.parametrize(
    ("override", "name", "value"),
    [
        ("train.seed=5", "train.seed", 5),
        ("train.global_batch_size=24", "train.global_batch_size", 24),
        ("train.min_learning_rate=0.0", "train.min_learning_rate", 0.0),
        ("model.num_layers=3", "model.num_layers", 3),
        ("model.vocab_size=300", "model.vocab_size", 300),
    ],
)
def test_a_setting_that_changes_the_mathematics_is_named_with_its_value(
    override: str, name: str, value: object
) -> None:
    changed, before = settings(override), settings()
    assert {key for key in before if before[key] != changed[key]} == {name}
    assert changed[name] == value


def test_a_default_that_is_written_out_changes_nothing() -> None:
    config = load(DEMO, ["model.ffn_hidden_size=null"])
    explicit = f"model.ffn_hidden_size={4 * config.model.hidden_size}"
    assert settings(explicit) == settings("model.ffn_hidden_size=null")


def test_a_vocabulary_that_is_padded_for_another_degree_is_another_one() -> None:
    padded = "model.make_vocab_size_divisible_by=100"
    for degree, rows in ((2, 400), (3, 300), (4, 400)):
        grid = f"parallel.tensor={degree}", f"cluster.devices_per_node={degree}"
        assert settings(padded, *grid)["model.vocab_size"] == rows


def test_every_setting_of_model_and_training_counts_unless_it_is_excepted() -> None:
    names = {each.name for each in all_settings() if each.name.startswith(("model.", "train."))}
    left_out = names - settings().keys()
    assert settings().keys() - names == {"data"}
    assert len(left_out) == 25 and "train.steps" in left_out


def test_values_survive_the_manifest_and_the_digest_does_not_depend_on_their_order() -> None:
    config: RunConfig = load(DEMO, [])
    found = resume_invariants(config, "10 bytes, cafe")
    assert json.loads(json.dumps(found)) == found
    backwards = dict(reversed(found.items()))
    assert settings_digest(backwards) == settings_digest(found)
    assert settings_digest(found | {"train.seed": 9}) != settings_digest(found)


def test_more_steps_change_the_schedule_unless_it_has_a_length_of_its_own() -> None:
    steps = load(DEMO).train.steps
    longer = f"train.steps={steps + 50}"
    assert changes(settings(), settings(longer)) == {"train.decay_steps": (steps, steps + 50)}
    assert changes(settings(), settings(longer, f"train.decay_steps={steps}")) == {}
    constant = "train.learning_rate=0.1", "train.min_learning_rate=0.1"
    assert changes(settings(*constant), settings(*constant, longer)) == {}


def test_a_setting_that_one_side_does_not_know_is_no_change() -> None:
    known = settings()
    assert changes(known, known | {"train.new": 3}) == changes(known | {"old": 3}, known) == {}


def test_a_batch_that_is_not_used_up_may_still_be_left_out():
    before, now = {"data.leave_out": "5"}, {"data.leave_out": "5, 100"}
    assert changes_within(before, now, steps=100)
    assert not changes_within(before, now, steps=100, lag=1)
