"""Jobs of each model family compared with one process, and `everstep model check`."""

import json
import pickle
import re
from pathlib import Path

import pytest
import torch
from families import FAMILIES, OTHERS
from harness import Mismatch
from story import Turn, story, story_of
from test_training_equivalence import check_like, configuration, run_story
from typer.testing import CliRunner

from everstep.elastic.checkpoint.folder import list_checkpoints
from everstep.elastic.checkpoint.manifest import GENERAL_FORMAT
from everstep.ntp.layout.groups import Coordinate
from everstep.ntp.uneven.model import measure
from everstep.trainer.cli.main import app
from everstep.trainer.config.run import RunConfig
from everstep.trainer.own_loop.inspection import check
from everstep.trainer.own_loop.inspection.model import checked
from everstep.trainer.own_loop.model.metadata import inspect_model
from everstep.trainer.own_loop.model.provider import definition_of
from everstep.trainer.own_loop.model.request import request_of
from everstep.trainer.own_loop.step.initial_weights import own_values
from tests.own_loop.jobs.checks import check_like_calm
from tests.support.launcher import ONE_PIECE, run_job

pytestmark = pytest.mark.chaos

LOST = Coordinate(1, 0, 1)


def job(model, tensor=1, replicas=1, train=(), **parallel):
    settings = configuration(1, 1).model_dump(include={"data", "train"})
    settings["train"] |= dict(train) | {"seq_length": 13}
    parallel |= {"tensor": tensor, "replicas": replicas}
    return RunConfig.model_validate(settings | {"model": model, "parallel": parallel})


@pytest.mark.parametrize("name", FAMILIES)
def test_a_job_loses_and_regains_a_worker_and_goes_on_at_another_layout(name, tmp_path):
    model = [f"model={json.dumps(FAMILIES[name])}", "train.seq_length=13", "train.steps=20"]
    model += ["train.decay_steps=20", "train.learning_rate=0.01", "train.global_batch_size=5"]
    saves = [*model, "checkpoint.every_steps=8", "checkpoint.keep=9"]
    kill = {"at_step": 4, "phase": "backward", "kind": "sigkill", "heal_at_step": 9}
    calm = run_job(tmp_path / "calm", overrides=[*model, *ONE_PIECE])
    run = run_job(tmp_path / "hit", [kill | {"target": {"replica": 1, "slot": 2}}], saves)
    check_like_calm(run, calm, tolerance=1e-9, failures=1)
    assert [run.steps[step]["degrees"] for step in (7, 19)] == [[[4], [3]], [[4], [4]]]
    saved = list_checkpoints(str(run.directory / "checkpoints"))[-1].manifest
    assert (saved.step, saved.format) == (7, GENERAL_FORMAT) and saved.settings["model.description"]
    assert json.loads((run.directory / "model.json").read_text())["format"] == 1

    # It is refused unless the digest of what is read is that of the weights that were saved.
    other = [*ONE_PIECE, "cluster.devices_per_node=4", "parallel.tensor=2", "parallel.pipeline=2"]
    other += ["parallel.sequence_parallel=true", "checkpoint.from_step=7", "train.steps=11"]
    again = run_job(tmp_path / "hit", overrides=[*saves, *other])
    assert again.exit_code == 0, again.output
    assert saved.weights_digest == again.steps[7]["weights_digest"]
    assert [step["degrees"] for step in again.steps[7:9]] == [[[4], [3]], [[2, 2]]]
    for ours, theirs in zip(again.steps[8:], calm.steps[8:11], strict=True):
        assert ours["loss"] == pytest.approx(theirs["loss"], abs=1e-9)


def test_a_pipeline_stage_may_be_frozen(tmp_path):
    model = ["model={provider: 'providers:frozen_in_the_middle'}", "model.check=false"]
    model += ["train.steps=3", *ONE_PIECE]
    stages = ["cluster.devices_per_node=3", "parallel.pipeline=3"]
    twice = "rerun.mode=report_determinism_stats"
    calm = run_job(tmp_path / "calm", overrides=model)
    run = run_job(tmp_path / "stages", overrides=[*model, *stages, twice])
    check_like_calm(run, calm, tolerance=1e-9, failures=0)


def check_story(cluster, model, trap=None, train=(), tolerance=1e-9, **parallel):
    """A worker is lost in the middle of a step, whose other counts of tokens are kept."""
    whole = job(model | {"recompute_granularity": None})
    config = job(model, 2, 2, train, **parallel)
    turns = [Turn(0, ()), Turn(2, (LOST,), inside=True), Turn(3, ())]
    got = run_story(cluster, config, story_of(config, turns), trap)
    check_like(got, run_story(cluster, whole, story(whole, {})), tolerance)


def test_counts_and_mtp_with_stages_parts_and_recomputation(cluster):
    model = FAMILIES["deepseek_v3"]
    more = {"moe_router_load_balancing_type": "aux_loss", "mtp_num_layers": 2}
    model = model | {"megatron": model["megatron"] | more, "recompute_granularity": "full"}
    model["untie_embeddings_and_output_weights"] = False
    check_story(cluster, model, train={"shard_optimizer": True}, pipeline=2, sequence_parallel=True)


def test_further_losses_follow_the_loss_scale(cluster):
    model = FAMILIES["deepseek_v3"]
    model = model | {"megatron": model["megatron"] | {"mtp_loss_scaling_factor": 3.0}}
    train = {"dtype": "float16", "initial_loss_scale": 1024}
    check_story(cluster, model, train=train, tolerance=0.1)


@pytest.mark.parametrize("tied", [False, True])
def test_fast_paths_compute_the_same(cluster, tied):
    fast = ("cross_entropy_loss_fusion", "moe_grouped_gemm", "gradient_accumulation_fusion")
    model = FAMILIES["qwen3_moe"] | {"megatron": dict.fromkeys(fast, True)}
    model["untie_embeddings_and_output_weights"] = not tied
    # The fused cross-entropy rounds its gradients to bfloat16.
    check_story(cluster, model, "only_fast_paths", {"dtype": "float32"}, tolerance=1e-2)


def test_an_expert_bias_that_is_not_resharded_is_found(cluster):
    with pytest.raises(Mismatch, match="step 3: replicas differ"):
        check_story(cluster, FAMILIES["deepseek_v3"], "expert_bias_not_resharded")


@pytest.mark.parametrize("name", OTHERS)
def test_uneven_shards_are_the_model_in_one_piece(name):
    found = inspect_model(job(OTHERS[name]))
    assert found.checked, found.refusal
    assert found.checked.degree == 3 and max(found.checked.loss, found.checked.gradient) < 1e-10


def check_command(tmp_path, model, *more):
    settings = {"model": model, "train": job(FAMILIES["hybrid"]).train.model_dump()}
    (tmp_path / "job.yaml").write_text(json.dumps(settings))
    return CliRunner().invoke(app, ["model", "check", str(tmp_path / "job.yaml"), *more])


MIXER = "decoder.layers.1.self_attention"


@pytest.mark.parametrize(
    ("provider", "code", "words"),
    [
        ("packed", 1, f"rows of {MIXER}.enter.weight belong to a different shard.*partition_sizes"),
        ("sums_nothing", 1, f"The output of {MIXER} is off"),
        ("half_summed", 1, f"The gradient of {MIXER}.norm.weight is off"),
        ("running_mean", 1, f"{MIXER}.seen is changed by its module"),
        ("needs_a_gpu", 1, "no kernel for this device.*model.check to false"),
        ("ignores_group", 2, r"gain is \(10,\) at TP degree 1, but \(20,\).*ignores the TP group"),
        ("no_axis", 2, r"gain is \(10,\) at TP degree 1, but \(5,\).*with mixer_heads \(10\)"),
        ("half_an_axis", 2, r"enter.weight is \(45, 40\).*with mixer_gates \(5\)"),
        ("misspelt_axis", 2, "Axis gate: mixer_head is None"),
        ("a_module", 2, "returned Linear. Return a TransformerConfig"),
        ("raises", 2, r'raised:\n  File "\S*providers.py".*KeyError'),
        ("random_buffer", 2, f"{MIXER}.order is random and is not saved"),
        ("dies", 2, "ended with SIGKILL"),
        ("dropout", 2, f"{MIXER}.dropout is a torch.nn.Dropout, whose masks would depend on"),
    ],
)
def test_a_mistake_is_named(tmp_path, provider, code, words):
    result = check_command(tmp_path, {"provider": f"providers:{provider}"})
    assert result.exit_code == code and re.search(words, result.output, re.S), result.output


@pytest.mark.parametrize(
    ("family", "setting", "words"),
    [
        ("own_module", "model.provider=absent.module:f", "No module named 'absent'\nInstall the"),
        ("own_module", "parallel.tensor=6", "is 6, but the model has 5 gates (mixer_gates"),
        ("own_module", "model.num_layers=3", "would be ignored, because model.provider"),
        ("hybrid", "model.megatron.add_qkv_bais=true", "Did you mean add_qkv_bias?"),
        ("hybrid", "model.megatron.bf16=true", "Use train.dtype"),
        ("hybrid", "model.megatron.moe_input_jitter_eps=0.1", "Set it to None"),
        ("hybrid", "model.megatron.columns_per_atom=4", "ffn_hidden_size is 26, which is no"),
        ("own_module", "model.megatron.num_attention_heads=10", "Other fields are derived from"),
        (
            "llama_3_1",
            "model.megatron={fp8: hybrid, fp8_recipe: tensorwise}",
            "need Transformer Engine",
        ),
        ("hybrid", "model.megatron.qk_layernorm_across_heads=true", "qk_layernorm to be True"),
        ("gpt_oss", "model.megatron.window_rotary_base=other", "at least 1, or to 'same'"),
        ("hybrid", "model.num_layers=5", "4 layers, but num_layers is 5"),
        ("own_module", "model.megatron.hidden_dropout=1", "at least 0 and below 1"),
        ("hybrid", "train.no_weight_decay=[x]", "'x' matches no parameter"),
    ],
)
def test_a_setting_is_refused(tmp_path, family, setting, words):
    result = check_command(tmp_path, FAMILIES[family], "--set", setting)
    assert result.exit_code == 2 and words in result.output, result.output


def test_a_job_checks_its_model_first(tmp_path):
    run = run_job(tmp_path, overrides=["model={provider: 'providers:packed'}"])
    assert run.exit_code == 2 and "enter.weight" in run.output and not run.directory.exists()


def unsummed_rank(_rank):
    measure._partial = lambda *_: set()
    request = {"options": {"vocab_size": 256}} | FAMILIES["own_module"]
    return checked(json.dumps(request).encode()).refusal


def test_a_partial_gradient_that_is_not_summed_is_named(cluster):
    assert f"The gradient of {MIXER}.norm.weight is off" in cluster.run(unsummed_rank, 1)[0]


def own_values_rank(_rank):
    model = definition_of(request_of(job({"provider": "providers:starts_silent"})))
    return own_values(model, measure.measure(model).tensors, 0)


def test_values_that_a_module_gives_are_kept(cluster):
    (own,) = cluster.run(own_values_rank, 1)
    assert not own.pop(f"{MIXER}.leave.weight").any()
    assert own.pop(f"{MIXER}.gain").flatten().equal(torch.linspace(0.5, 1.5, 10)) and not own


def pickled_rank(_rank):
    model, steps = check._train_unsharded(request_of(job(FAMILIES["llama_3_1"])))
    return len(pickle.dumps(steps[0].gradients)) / (8 * model.parameters)


def test_the_gradients_of_a_check_travel_once(cluster):
    assert cluster.run(pickled_rank, 1)[0] < 2


def test_the_page_has_the_example_and_what_is_printed(tmp_path):
    page = Path("docs/own-loop/models.md").read_text()
    (block,) = re.findall(r"```python\n(def provider.*?)\n```", page, re.DOTALL)
    assert block in Path("examples/custom_model/my_model.py").read_text()
    result = check_command(tmp_path, FAMILIES["own_module"])
    assert result.exit_code == 0 and "TP3 equals TP1" in result.output
    assert result.stdout.split("\n\n")[4] in page
