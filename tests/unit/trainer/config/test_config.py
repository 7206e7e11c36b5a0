"""A configuration that exists is consistent; one that cannot be used says what to change."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import yaml
from builders import DEMO
from hypothesis import given
from hypothesis import strategies as st
from pydantic import BaseModel, ValidationError

from everstep.elastic.config.cluster import ClusterConfig, ParallelConfig, check_cluster
from everstep.elastic.config.health import PAIRS, HealthConfig
from everstep.trainer.config.file import ConfigError, load
from everstep.trainer.config.run import RunConfig
from everstep.trainer.config.schema import all_settings, schema_at

LEAST: dict[str, Any] = {
    "script": {"path": "/train.py", "world_size": 1},
    "train": {"steps": 10, "global_batch_size": 8, "micro_batch_size": 1, "seq_length": 16},
}
"""What cannot be left out."""


def problems(*overrides: str) -> list[str]:
    """What is wrong with the demo after these overrides, without the line that names the file."""
    with pytest.raises(ConfigError) as caught:
        load(DEMO, overrides)
    return str(caught.value).splitlines()[1:]


def sections(model: type[BaseModel]) -> list[type[BaseModel]]:
    inner = [field.annotation for field in model.model_fields.values()]
    found = [each for each in inner if isinstance(each, type) and issubclass(each, BaseModel)]
    return [model, *found]


def test_the_demo_loads() -> None:
    config = load(DEMO)
    assert config.parallel == ParallelConfig(tensor=4, replicas=2)
    assert config.cluster.devices == config.parallel.devices == 8
    assert config.health == HealthConfig()


def test_every_setting_is_documented_and_every_section_closed() -> None:
    for section in sections(RunConfig):
        assert section.model_config["frozen"] is True
        assert section.model_config["extra"] == "forbid"
        for name, field in section.model_fields.items():
            assert field.description, f"{section.__name__}.{name} has no description"


def test_a_configuration_is_a_value() -> None:
    config = load(DEMO)
    assert RunConfig.model_validate_json(config.model_dump_json()) == config
    with pytest.raises(ValidationError, match="frozen"):
        config.job = "other"  # type: ignore[misc]


def test_overrides_apply_in_order_and_make_missing_sections() -> None:
    config = load(
        DEMO,
        (
            "train.steps=7",
            "train.steps=9",
            "train.batch_tolerance=1e-2",
            "health.max_recoveries=3",
            "health.policy=a=b.txt",
        ),
    )
    assert config.train.steps == 9
    assert config.train.batch_tolerance == 0.01  # YAML itself reads 1e-2 as a string.
    assert config.health.max_recoveries == 3
    assert config.health.policy == "a=b.txt"


@pytest.mark.parametrize(
    ("override", "message"),
    [
        ("train.steps", "Write it as section.name=value"),
        (".steps=1", "Write it as section.name=value"),
        ("train.steps=[", "not YAML: line 1"),
        ("job.name=x", "job is 'demo', not a section"),
    ],
)
def test_malformed_overrides_are_refused(override: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message) as caught:
        load(DEMO, (override,))
    assert f"--set {override}: " in str(caught.value)


@pytest.mark.parametrize(
    ("override", "expected"),
    [
        ("train.global_batchsize=8", "train.global_batchsize: {} train.global_batch_size?"),
        ("train.stepz=8", "train.stepz: {} train.steps?"),
        ("steps=8", "steps: {} train.steps?"),
        ("paralel.tensor=8", "paralel: {} parallel?"),
        ("model.seq_length=8", "model.seq_length: {} train.seq_length?"),
    ],
)
def test_unknown_settings_name_the_nearest_valid_one(override: str, expected: str) -> None:
    line = problems(override)[0]
    name, _, nearest = line.partition("There is no such setting. Did you mean ")
    assert name + "{} " + nearest == expected


@pytest.mark.parametrize("override", ["foo=1", "train.foo=1", "train.x.y=1"])
def test_nothing_far_fetched_is_suggested(override: str) -> None:
    (line,) = problems(override)
    assert line.endswith(
        ": There is no such setting. `everstep config --all` lists the settings. "
        "The script's flags define the training."
    )


BAD_NAME = (
    "job: The value must be up to 63 lower-case letters, digits and dashes between them, but it is"
)


@pytest.mark.parametrize(
    ("overrides", "expected"),
    [
        (
            ("train.seq_length=0",),
            "train.seq_length: The value must be a whole number from 1 to 100,000,000, but it is "
            "0.",
        ),
        (
            ("train.steps=null",),
            "train.steps: The value must be a whole number from 1 to 1,000,000,000, but it is "
            "null.",
        ),
        (
            ("train.steps=true",),
            "train.steps: The value must be a whole number from 1 to 1,000,000,000, but it is "
            "true.",
        ),
        (
            ("train.steps=100000000000000000000",),
            "train.steps: The value must be a whole number from 1 to 1,000,000,000, but it is a "
            "number of 21 digits.",
        ),
        (
            ("train.global_batch_size=100000000000",),
            "train.global_batch_size: The value must be a whole number from 1 to 1,000,000, but "
            "it is 100000000000.",
        ),
        (
            ("spike.rule=mine",),
            "spike.rule: The value must be one of robust, megatron, but it is 'mine'.",
        ),
        (
            ("store.controllers=1000000",),
            "store.controllers: The value must be a whole number from 1 to 16, but it is 1000000.",
        ),
        (
            ("health.lease_seconds=1e-9",),
            "health.lease_seconds: The value must be a number from 0.1 to 10,000,000 s, but it is "
            "1e-09.",
        ),
        (
            ("train.batch_tolerance=.nan",),
            "train.batch_tolerance: The value must be a number from 0 to 0.5, but it is nan.",
        ),
        (("job=My Job",), f"{BAD_NAME} 'My Job'."),
        (("job=" + "a" * 300,), f"{BAD_NAME} 'aaaaaaaa"),
        (("job=a/b",), f"{BAD_NAME} 'a/b'."),
        (("job=a-",), f"{BAD_NAME} 'a-'."),
        (
            ('health.policy="a\\0b"',),
            r"health.policy: The value must be text without control characters or null, but it "
            r"is 'a\x00b'.",
        ),
        (
            ("checkpoint.location=ftp://me:abc@host/x",),
            "checkpoint.location: A password in the URL would appear in files and logs. Remove it",
        ),
        (("train=null",), "train: The value must be a section with settings, but it is null."),
        (
            ("health.spawn_timeout_seconds=.inf",),
            "health.spawn_timeout_seconds: The value must be a number from 0.001 to 10,000,000 s, "
            "but it is inf.",
        ),
        (
            ("cluster.nodes=1000000", "cluster.devices_per_node=1000"),
            "cluster.devices_per_node: 1,000 on each of cluster.nodes (1,000,000) are 1,000,000",
        ),
        (
            ("health.quiesce_timeout_seconds=10", "health.rebuild_timeout_seconds=10"),
            "health.quiesce_timeout_seconds: The value 10 must be above "
            "health.rebuild_timeout_seconds (10)",
        ),
        (
            (
                "rerun.on_correct_result=rollback",
                "checkpoint.every_seconds=null",
                "checkpoint.every_steps=null",
            ),
            "rerun.on_correct_result: The value rollback needs checkpoints. Give --save",
        ),
        (
            ("spike.window=7",),
            "spike.window: The value must be a whole number from 8 to 1,000,000, but it is 7.",
        ),
        (
            ("spike.threshold=0",),
            "spike.threshold: The value must be a number above 0, at most 1,000,000,000, but it "
            "is 0.",
        ),
    ],
)
def test_a_problem_names_the_setting_the_numbers_and_the_remedy(
    overrides: tuple[str, ...], expected: str
) -> None:
    lines = problems(*overrides)
    assert len(lines) == 1
    assert lines[0].startswith(expected)


@pytest.mark.parametrize(
    "override",
    [
        "store.endpoints=[10.0.0.1:2379]",
        "cluster.spare_devices=1",
        *(
            f"health.{name}={value}"
            for pair in PAIRS
            for name in pair[::2]
            for value in (0.01, 1e5)
        ),
    ],
)
def test_a_default_refuses_no_sensible_value_of_another_setting(
    tmp_path: Path, override: str
) -> None:
    path = tmp_path / "least.yaml"
    path.write_text(yaml.safe_dump(LEAST))
    config = load(path, (override,))
    # Whoever gets it written out in full gets the same.
    path.write_text(yaml.safe_dump(config.model_dump(mode="json")))
    assert load(path) == config


def test_defaults_follow_what_is_given() -> None:
    def at_tp4(ranks, **cluster):
        script = LEAST["script"] | {"world_size": ranks}
        given = {"script": script, "cluster": cluster, "parallel": {"tensor": 4}}
        return RunConfig.model_validate(LEAST | given)

    config = at_tp4(4, nodes=2, spare_devices=2)
    assert (config.cluster.devices_per_node, config.parallel.replicas) == (3, 1)
    config = at_tp4(8, devices_per_node=8)
    assert (config.cluster.devices_per_node, config.parallel.replicas) == (8, 2)
    health = HealthConfig(heartbeat_seconds=100)
    assert health.heartbeat_timeout_seconds == 400
    assert HealthConfig(heartbeat_timeout_seconds=2).heartbeat_seconds == 0.5


def test_every_number_has_a_largest_value_that_can_be_meant() -> None:
    unbounded = []
    for setting in all_settings():
        schema = schema_at(setting.name.split("."))
        assert schema is not None
        for each in schema.get("anyOf", [schema]):
            if each.get("type") in ("integer", "number"):
                assert {"minimum", "exclusiveMinimum"} & each.keys(), setting.name
                if not {"maximum", "exclusiveMaximum"} & each.keys():
                    unbounded.append(setting.name)
    assert unbounded == []


def test_a_password_is_not_shown(tmp_path: Path) -> None:
    path = tmp_path / "run.yaml"
    path.write_text(yaml.safe_dump(LEAST | {"store": {"password": [12345]}}))
    with pytest.raises(ConfigError, match="password: The value must be") as caught:
        load(path)
    assert "12345" not in str(caught.value)
    for override in ("store.password=12345", "store.password.x=1", "store={password: 12345}"):
        with pytest.raises(ConfigError, match=r"arguments .* Set store\.password_env") as caught:
            load(DEMO, (override,))
        assert "12345" not in str(caught.value)


def test_all_problems_are_reported_at_once() -> None:
    lines = problems("parallel.min_replicas=5", "parallel.replicas=3")
    names = [line.partition(":")[0] for line in lines]
    assert names == ["cluster", "parallel.min_replicas", "script.world_size"]
    assert [line.partition(":")[0] for line in problems("train.steps=x", "model.x=1")] == [
        "model.x",
        "train.steps",
    ]


def test_unreadable_files_are_named(tmp_path: Path) -> None:
    path = tmp_path / "run.yaml"
    with pytest.raises(ConfigError, match=r"run\.yaml cannot be read"):
        load(path)
    path.write_text("train:\n  steps: 1\n bad: 2\n")
    with pytest.raises(ConfigError, match=r"run\.yaml is not YAML: line 3, column 2"):
        load(path)
    path.write_text("- 1\n")
    with pytest.raises(ConfigError, match="contains a list"):
        load(path)
    path.write_text("")
    with pytest.raises(ConfigError) as caught:
        load(path)
    assert str(caught.value).splitlines()[1:] == [
        "script: This setting is required. Set it in the file, or with --set script=VALUE.",
        "train: This setting is required. Set it in the file, or with --set train=VALUE.",
    ]


@given(
    nodes=st.integers(1, 6),
    per_node=st.integers(1, 8),
    spares=st.integers(0, 8),
    tensor=st.integers(1, 8),
    replicas=st.integers(1, 6),
)
def test_the_cluster_fits_or_the_remedies_make_it_fit(
    nodes: int, per_node: int, spares: int, tensor: int, replicas: int
) -> None:
    cluster = ClusterConfig(nodes=nodes, devices_per_node=per_node, spare_devices=spares)
    parallel = ParallelConfig(tensor=tensor, replicas=replicas)
    if nodes * per_node == tensor * replicas + spares:
        check_cluster(cluster, parallel)
        return
    with pytest.raises(ValueError, match="devices, but") as caught:
        check_cluster(cluster, parallel)
    message = str(caught.value)
    for number in (nodes * per_node, tensor * replicas + spares):
        assert f"= {number} devices" in message
    _, _, remedies = message.removesuffix(".").partition(". Set ")
    for remedy in remedies.split(", or ") if remedies else ():
        name, value = remedy.split(" to ")
        section, _, field = name.partition(".")
        change = {field: int(value)}
        check_cluster(
            cluster.model_copy(update=change) if section == "cluster" else cluster,
            parallel.model_copy(update=change) if section == "parallel" else parallel,
        )
