"""A value means the same in a job, in a faults file and after --set: what was typed."""

from __future__ import annotations

from operator import attrgetter
from pathlib import Path

import pytest
import yaml
from builders import DEMO

from everstep.elastic.config.checkpoint import CheckpointConfig
from everstep.elastic.config.device_rules import load_rules
from everstep.elastic.config.store import StoreConfig
from everstep.elastic.config.yaml_file import read_yaml
from everstep.elastic.faults.faults_file import load_faults
from everstep.elastic.faults.schema import FaultsError
from everstep.trainer.config.file import ConfigError, load

FAULT = "- {at_step: %s, target: {node: '0'}, kind: slow, args: {seconds: 1e-1}}"
WHOLE = {"010": 10, "08": 8, "1e5": 10**5, "2.5E3": 2500, "1_000": 1000, "0x10": 16, "'7'": 7}


@pytest.mark.parametrize("text", WHOLE)
def test_whole_numbers(tmp_path: Path, text: str) -> None:
    path = tmp_path / "file.yaml"
    tree = read_yaml(DEMO)
    tree["train"]["steps"] = "STEPS"
    path.write_text(yaml.safe_dump(tree).replace("STEPS", text))
    assert load(path).train.steps == load(DEMO, [f"train.steps={text}"]).train.steps == WHOLE[text]
    path.write_text(FAULT % text)
    (fault,) = load_faults(path)
    assert (fault.at_step, fault.argument("seconds")) == (WHOLE[text], 0.1)


@pytest.mark.parametrize("text", ["1:30", "1.5", "1e-1", "10.000", "true"])
def test_what_is_no_whole_number(tmp_path: Path, text: str) -> None:
    with pytest.raises(ConfigError, match=r"train\.steps: The value (must be a whole|.* ambig)"):
        load(DEMO, [f"train.steps={text}"])
    (tmp_path / "faults.yaml").write_text(FAULT % text)
    with pytest.raises(FaultsError, match=r"at_step: The value is .*, but it must"):
        load_faults(tmp_path / "faults.yaml")


@pytest.mark.parametrize(
    ("name", "text", "value"),
    [
        *(("job", each, each) for each in ("8817234", "010", "08", "1e5", "2026-12-23")),
        *(("health.policy", each, each) for each in ("*.txt", "[ab].txt", "a #1", "1.10", "~/x")),
        *(("health.bad_nodes_file", each, None) for each in ("None", "null", "~", "")),
        ("health.policy", "'a b'", "a b"),
        ("cluster.network", "100", "100"),
        ("data.leave_out", "[010, 1e2]", (10, 100)),
        ("checkpoint.every_seconds", "None", None),
        ("health.burn_in", "off", "off"),
        ("faults.allowed", "yes", True),
        ("megatron.state_bytes", "9.007199254740993e15", 9007199254740993),
    ],
)
def test_a_setting_is_what_was_typed_and_is_stored_so(
    tmp_path: Path, name: str, text: str, value: object
) -> None:
    config = load(DEMO, [f"{name}={text}"])
    dumped, path = config.model_dump(mode="json"), tmp_path / "config.yaml"
    path.write_text(yaml.safe_dump(dumped))
    assert attrgetter(name)(config) == attrgetter(name)(load(path)) == value
    assert read_yaml(path) == dumped


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_job_that_was_copied_from_a_page_on_windows(tmp_path: Path, encoding: str) -> None:
    text = yaml.safe_dump(read_yaml(DEMO)).replace(" ", "\xa0")
    (tmp_path / "job.yaml").write_text(text, encoding, newline="\r\n")
    assert load(tmp_path / "job.yaml") == load(DEMO)


def test_paths_at_home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    assert StoreConfig(endpoints=["etcd:1"], ca="~/ca.pem").ca == tmp_path / "ca.pem"
    (tmp_path / "rules.yaml").write_text("{}")
    assert load_rules("~/rules.yaml") == load_rules()
    config, run = CheckpointConfig(location="~/x"), tmp_path / "run"
    assert config.under(run).location == f"{tmp_path}/x"
    (run / "~/x").mkdir(parents=True)
    assert config.under(run).location == f"{run}/~/x"
