"""An alias works wherever its setting does, and only the released name is stored."""

import re
from pathlib import Path

import pytest
import yaml
from builders import DEMO

from deploy.chart import CHART
from everstep.trainer.config.aliases import ALIASES
from everstep.trainer.config.file import ConfigError, load, load_settings, overridden
from everstep.trainer.config.schema import all_settings, describe_all, json_schema, schema_at


def demo(**train):
    settings = yaml.safe_load(DEMO.read_text())
    return settings | {"train": settings["train"] | train}


def written(folder: Path, settings) -> Path:
    (path := folder / "job.yaml").write_text(yaml.safe_dump(settings))
    return path


@pytest.mark.parametrize(("name", "alias"), ALIASES.items())
def test_an_alias_is_a_new_name_in_the_section_of_its_setting(name, alias):
    section, key = name.split(".")
    assert schema_at([section, key]) and not schema_at(alias.split("."))
    assert alias.startswith(f"{section}.") and [*ALIASES.values()].count(alias) == 1
    assert overridden([f"{alias}=1"]) == overridden([f"{name}=1"])
    # The chart's templates would not see the alias.
    templates = "".join(path.read_text() for path in CHART.glob("templates/*.*"))
    assert not re.search(rf'[."]{key}\b', templates)


def test_the_configuration_is_the_same_under_either_name(tmp_path):
    released = load(DEMO, ["train.batch_tolerance=0.25"])
    settings = demo(max_deferred_fraction=0.25)
    assert load(written(tmp_path, settings)) == released
    assert load_settings(settings, "the script") == released
    assert "max_deferred_fraction" in settings["train"]
    assert load(DEMO, ["train.max_deferred_fraction=0.25"]) == released
    assert "max_deferred_fraction" not in released.model_dump_json()


def test_the_value_of_an_alias_is_read_like_that_of_its_setting():
    config = load(DEMO, ["rerun.on_inconclusive=exit", "data={skip_batches: [1e1]}"])
    assert (config.rerun.on_undecided, config.data.leave_out) == ("exit", (10,))


@pytest.mark.parametrize("in_file", ["batch_tolerance", "max_deferred_fraction"])
@pytest.mark.parametrize("in_set", ["batch_tolerance", "max_deferred_fraction"])
def test_set_overrides_the_file_under_either_name(tmp_path, in_file, in_set):
    path = written(tmp_path, demo(**{in_file: 0.3}))
    assert load(path, [f"train.{in_set}=0.5"]).train.batch_tolerance == 0.5


def test_both_names_must_have_the_same_value(tmp_path):
    path = written(tmp_path, demo(batch_tolerance=0.1, max_deferred_fraction="1e-1"))
    assert load(path).train.batch_tolerance == 0.1
    with pytest.raises(ConfigError, match=r"tolerance \(0.3\) .*deferred_fraction \(0.5\) have"):
        load(written(tmp_path, demo(batch_tolerance=0.3, max_deferred_fraction=0.5)))


def test_an_error_has_both_names():
    with pytest.raises(
        ConfigError, match=r"batch_tolerance: .* \(Alias: train.max_deferred_fraction\)"
    ):
        load(DEMO, ["train.max_deferred_fraction=2"])


@pytest.mark.parametrize("typed", ["max_deferred_fraction", "train.max_defered_fraction"])
def test_an_alias_is_suggested(typed):
    with pytest.raises(ConfigError, match=r"Did you mean train.max_deferred_fraction\?"):
        load(DEMO, [f"{typed}=true"])


def test_an_editor_checks_aliases():
    validator = pytest.importorskip("jsonschema").Draft202012Validator(json_schema())
    assert validator.is_valid(demo(batch_size_schedule=[{"samples": 4, "steps": 2}]))
    assert not validator.is_valid(demo(max_deferred_fraction=3))


def test_the_list_of_settings_shows_each_alias_with_its_released_name():
    lines = dict(it.split(": ", 1) for it in describe_all(None).splitlines() if it[0] != "#")
    assert all(f"Alias: {alias}." in lines[name] for name, alias in ALIASES.items())
    assert not {setting.name for setting in all_settings()} & {*ALIASES.values()}
