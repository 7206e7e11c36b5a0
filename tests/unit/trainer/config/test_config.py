"""A configuration that exists is consistent; one that cannot be used says what to change."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import yaml
from builders import DEMO, shape_of
from hypothesis import given
from hypothesis import strategies as st
from pydantic import BaseModel, ValidationError

from benchmarks.lib.shapes import ModelShape
from everstep.elastic.config.cluster import ClusterConfig, ParallelConfig, check_cluster
from everstep.elastic.config.health import PAIRS, HealthConfig
from everstep.elastic.planning.job_shape import SplitBatchBy
from everstep.trainer.config.file import ConfigError, load
from everstep.trainer.config.run import RunConfig
from everstep.trainer.config.schema import all_settings, schema_at
from everstep.trainer.model.job_shape import job_shape
from everstep.trainer.own_loop.model.fit import validated_metadata

LEAST: dict[str, Any] = {
    "model": {"num_layers": 1, "hidden_size": 16, "num_attention_heads": 4},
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
    assert config.train.dtype == "float64"
    assert config.health == HealthConfig()
    assert shape_of(config) == ModelShape(
        layers=4,
        hidden=128,
        heads=16,
        kv_groups=8,
        kv_channels=8,
        ffn=344,
        vocab=256,
        gated=True,
        bias=False,
        tied=False,
        norm_bias=False,
        qk_norm=False,
    )


def test_model_defaults_are_resolved_as_in_megatron() -> None:
    shape = shape_of(
        load(
            DEMO,
            (
                "model.num_query_groups=null",
                "model.ffn_hidden_size=null",
                "model.normalization=LayerNorm",
                "model.untie_embeddings_and_output_weights=false",
                "model.add_bias_linear=true",
                "model.qk_layernorm=true",
                "model.gated_linear_unit=false",
            ),
        )
    )
    assert (shape.kv_groups, shape.kv_channels, shape.ffn) == (16, 8, 512)
    assert (shape.norm_bias, shape.tied, shape.bias, shape.qk_norm) == (True, True, True, True)
    assert not shape.gated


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
            "train.learning_rate=1e-2",
            "health.max_recoveries=3",
            "data.kind=text",
            "data.path=a=b.txt",
        ),
    )
    assert config.train.steps == 9
    assert config.train.learning_rate == 0.01  # YAML itself reads 1e-2 as a string.
    assert config.health.max_recoveries == 3
    assert config.data.path == "a=b.txt"


def test_the_batch_need_not_divide_into_replicas_and_microbatches() -> None:
    config = load(DEMO, ("train.global_batch_size=7", "train.split_batch_by=speed"))
    assert job_shape(config).global_batch_size == 7
    assert job_shape(config).split_batch_by is SplitBatchBy.SPEED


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
    assert line.endswith(": There is no such setting. `everstep config` lists all settings.")


BAD_NAME = (
    "job: The value must be up to 63 lower-case letters, digits and dashes between them, but it is"
)


@pytest.mark.parametrize(
    ("overrides", "expected"),
    [
        (
            ("train.global_batch_size=1",),
            "train.global_batch_size: 1 samples are too few for parallel.replicas (2)."
            " Set it to 2 or more, or parallel.replicas to 1 or less",
        ),
        (
            ("model.num_attention_heads=2", "model.num_query_groups=2"),
            "model.num_attention_heads: 2 is less than parallel.tensor (4), and a head cannot be"
            " split. Set parallel.tensor to 2 or less",
        ),
        (
            ("model.ffn_hidden_size=3",),
            "model.ffn_hidden_size: 3 is less than parallel.tensor (4)",
        ),
        (
            ("model.num_query_groups=5",),
            "model.num_query_groups: 16 attention heads do not divide into 5 KV groups",
        ),
        (
            ("model.hidden_size=100",),
            "model.kv_channels: model.hidden_size (100) is not divisible by"
            " model.num_attention_heads (16)",
        ),
        (("model.kv_channels=7",), "model.kv_channels: RoPE rotates pairs, but 7 channels"),
        (("model.rotary_percent=0.1",), "model.kv_channels: RoPE rotates pairs, but 8 channels"),
        (("model.vocab_size=255",), "model.vocab_size: 255 token ids are too few for the 256"),
        (
            ("train.min_learning_rate=1",),
            "train.min_learning_rate: 1 is above train.learning_rate (0.001). Lower it",
        ),
        (("data.kind=text",), "data.path: This setting is required when data.kind is text"),
        (("data.path=x",), "data.path: 'x' would be ignored, because data.kind is builtin_text"),
        (
            ("parallel.virtual_pipeline=2",),
            "parallel.virtual_pipeline: 2 virtual stages need more than one pipeline stage. Set "
            "it to 1, or",
        ),
        (
            ("parallel.pipeline=2", "parallel.replicas=1", "model.num_layers=1"),
            "model.num_layers: 1 layers cannot fill parallel.pipeline (2) x",
        ),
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
            ("model.num_layers=1000000000",),
            "model.num_layers: The value must be a whole number from 1 to 10,000 or null, but it "
            "is 1000000000.",
        ),
        (
            ("model.activation=relu",),
            "model.activation: The value must be one of silu, gelu, gelu_tanh, quick_gelu, "
            "squared_relu, but it is 'relu'.",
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
            ("train.clip_grad=.nan",),
            "train.clip_grad: The value must be a number from 0 to 1,000,000,000, but it is nan.",
        ),
        (
            ("train.adam_beta1=1",),
            "train.adam_beta1: The value must be a number from 0, below 1, but it is 1.",
        ),
        (("job=My Job",), f"{BAD_NAME} 'My Job'."),
        (("job=" + "a" * 300,), f"{BAD_NAME} 'aaaaaaaa"),
        (("job=a/b",), f"{BAD_NAME} 'a/b'."),
        (("job=a-",), f"{BAD_NAME} 'a-'."),
        (
            ('data.path="a\\0b"',),
            r"data.path: The value must be text without control characters or null, but it is "
            r"'a\x00b'.",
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
            ("checkpoint.local.directory=/disk", "checkpoint.every_seconds=null"),
            "checkpoint.local.directory: A node-local checkpoint is lost with any one node",
        ),
        (
            ("checkpoint.local.directory=/disk", "checkpoint.local.every_seconds=null"),
            "checkpoint.local.directory: Nothing would be saved there. Set checkpoint.local.every",
        ),
        (
            ("checkpoint.local.directory=s3://disk",),
            "checkpoint.local.directory: s3://disk is not a path on the nodes' disks. Give a path",
        ),
        (
            ("checkpoint.local.every_steps=3",),
            "checkpoint.local.every_steps: The value 3 would be ignored. Set "
            "checkpoint.local.directory",
        ),
        (
            (
                "rerun.on_correct_result=rollback",
                "checkpoint.every_seconds=null",
                "checkpoint.every_steps=null",
            ),
            "rerun.on_correct_result: The value rollback needs checkpoints. Set checkpoint",
        ),
        (
            (
                "rerun.on_correct_result=rollback",
                "rerun.rollback_steps=50",
                "checkpoint.every_steps=10",
                "checkpoint.keep=3",
            ),
            "rerun.rollback_steps: There may be no checkpoint from 50 steps ago, because"
            " checkpoint.keep (3) and checkpoint.every_steps (10) cover only 20 steps. Set it",
        ),
        (
            ("cluster.nodes=1", "parallel.replicas=1", "sdc.every_steps=5"),
            "sdc.every_steps: The value is 5, but with parallel.replicas 1 there is nothing to "
            "compare",
        ),
        (
            ("cluster.nodes=1", "parallel.replicas=1", "sdc.check_reduced=true"),
            "sdc.check_reduced: With parallel.replicas 1 there are no other gradients to",
        ),
        (
            ("sdc.on_tie=restore", "checkpoint.every_seconds=null"),
            "sdc.on_tie: The value restore needs checkpoints. Set checkpoint.every_steps, or",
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
        (
            ("rerun.tolerance=-1",),
            "rerun.tolerance: The value must be a number from 0 to 1 or null, but it is -1.",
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
        "train.learning_rate=1e-5",
        "data.path=x",
        "store.endpoints=[10.0.0.1:2379]",
        "cluster.devices_per_node=8",
        "parallel.replicas=3",
        "parallel.tensor=4",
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
    config = RunConfig.model_validate(
        LEAST | {"cluster": {"nodes": 2, "spare_devices": 2}, "parallel": {"tensor": 4}}
    )
    assert (config.cluster.devices_per_node, config.parallel.replicas) == (3, 1)
    assert config.sdc.every_steps is None
    config = RunConfig.model_validate(
        LEAST | {"cluster": {"devices_per_node": 8}, "parallel": {"tensor": 4}}
    )
    assert (config.cluster.devices_per_node, config.parallel.replicas) == (8, 2)
    assert config.sdc.every_steps == 10
    assert config.train.last_learning_rate == 1e-4
    health = HealthConfig(heartbeat_seconds=10)
    assert health.heartbeat_timeout_seconds == 40
    assert HealthConfig(heartbeat_timeout_seconds=2).heartbeat_seconds == 0.5


def test_runs_share_a_disk_but_no_checkpoints(tmp_path: Path) -> None:
    config = load(DEMO, ["checkpoint.local.directory=/disk"]).checkpoint
    first, second = (config.under(Path("/runs") / name).local.directory for name in "ab")
    assert first != second and config.under(Path("/runs/b/../a")).local.directory == first
    assert first is not None and Path(first).parent == Path("/disk")
    (tmp_path / "link").symlink_to("/runs")
    assert config.under(tmp_path / "link" / "a").local.directory == first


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
    # It depends on the model which rate is too high.
    assert unbounded == ["train.learning_rate", "train.min_learning_rate"]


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
    lines = problems("train.global_batch_size=2", "model.vocab_size=3", "parallel.replicas=3")
    names = [line.partition(":")[0] for line in lines]
    assert names == ["cluster", "model.vocab_size", "train.global_batch_size", "model.vocab_size"]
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
        "model: This setting is required. Set it in the file, or with --set model=VALUE.",
        "train: This setting is required. Set it in the file, or with --set train=VALUE.",
    ]


@pytest.mark.parametrize("overrides", [[], ["script.loop=megatron"]])
def test_a_job_file_with_a_script_but_no_loop_is_told_to_add_it(tmp_path, overrides) -> None:
    path = tmp_path / "job.yaml"
    path.write_text("script: {path: pretrain_gpt.py, arguments: --num-layers 2}\n")
    with pytest.raises(ConfigError) as caught:
        load(path, overrides)
    (problem,) = str(caught.value).splitlines()[1:]
    assert problem.startswith("script.loop: ") and "Write `loop: megatron` in the file" in problem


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


def test_patterns_of_parameters_have_a_match() -> None:
    with pytest.raises(ValueError, match=r"decay: '\*embeding\*' matches no parameter"):
        validated_metadata(load(DEMO, ["train.no_weight_decay=['*norm*', '*embeding*']"]))
    validated_metadata(load(DEMO, ["train.no_weight_decay=['*norm*', '*embedding*']"]))
