"""What `everstep checkpoint export` makes of the frozen loop's runs, and what it refuses."""

import shutil
import signal
from uuid import uuid4

import fsspec
import pytest
import torch
from frozen_runs import (
    LAST,
    RELEASED,
    add_checkpoint,
    copy_of,
    everstep,
    export,
    flip,
    manifest_of,
    rewrite,
    spread_over_nodes,
)

from everstep.trainer.tools.weights.torch_dist import TorchDistReader
from tests.released.checks import steps_of


@pytest.fixture(autouse=True)
def _keep_sigterm():
    before = signal.getsignal(signal.SIGTERM)
    yield
    signal.signal(signal.SIGTERM, before)


@pytest.fixture
def run(tmp_path):
    return copy_of(tmp_path)


@pytest.fixture
def out(tmp_path):
    return tmp_path / "exports/out"


def iteration_of(source, out, *options):
    ended = export(source, out, *options)
    assert ended.exit_code == 0, ended.output
    iteration = int((out / "latest_checkpointed_iteration.txt").read_text())
    assert everstep("checkpoint", "verify", out).exit_code == 0
    shutil.rmtree(out)
    return iteration


def refusal(ended, out):
    assert ended.exit_code == 2, ended.output
    assert not [*out.parent.glob("*")]
    return ended.stderr


def test_export_says_how_to_continue_and_that_the_data_order_is_lost(run, out):
    ended = export(run, out, "--optimizer")
    assert ended.stdout == f"Wrote {out} at iteration 8, after 26 samples.\n"
    assert "The order of the data cannot be kept" in ended.stderr
    assert f"$(cat {out}/megatron_flags.txt) --load {out}" in ended.stderr
    assert "WARNING" not in ended.stderr


def test_export_takes_the_newest_checkpoint_that_is_not_ignored_or_the_given_step(run, out):
    older = add_checkpoint(run, 3, 1)
    (run / "checkpoints/step-000000012-g1").mkdir()
    assert [iteration_of(each, out) for each in (run, run / "checkpoints", older)] == [8, 8, 4]
    assert iteration_of(run, out, "--step", 3) == 4
    assert "one of these: 3, 7." in refusal(export(run, out, "--step", 12), out)
    assert "Remove --step" in refusal(export(older, out, "--step", 7), out)
    config = (run / "config.yaml").read_text()
    (run / "config.yaml").write_text(config.replace("ignore: []", "ignore: [step-000000007-g1]"))
    assert [iteration_of(each, out) for each in (run, run / "checkpoints")] == [4, 4]
    assert iteration_of(run, out, "--step", 7) == 8


def test_export_needs_only_the_checkpoint_even_at_a_url(run, out):
    location = f"memory://{uuid4()}"
    fsspec.filesystem("memory").put(str(run / LAST), f"{location}/step-000000007-g1", True)
    shutil.rmtree(run)
    assert iteration_of(location, out) == iteration_of(f"{location}/step-000000007-g1/", out) == 8


def test_node_local_checkpoint_is_exported_once_its_files_are_gathered(run, out, tmp_path):
    first, second = spread_over_nodes(run / LAST, tmp_path / "disk")
    assert "copy the files from every node" in refusal(export(first, out), out)
    shutil.copytree(second, first, dirs_exist_ok=True)
    assert iteration_of(first, out) == 8


@pytest.mark.parametrize("name", ["s0-r0-t1.distcp", "s0-r0-t1.json", "manifest.json"])
def test_damaged_checkpoint_leaves_no_export(run, out, name):
    flip(run / LAST / name, -100)
    assert name in refusal(export(run / LAST, out), out)


def test_rows_outside_the_softmax_are_left_out(run, out):
    rewrite(run / LAST, {"model.unpadded_vocab_size": 250})
    export(run, out)
    assert "--padded-vocab-size 250\n" in (out / "megatron_flags.txt").read_text()
    shapes = TorchDistReader(out / "iter_0000008").shapes
    assert shapes["embedding.word_embeddings.weight"] == (250, 16)


@pytest.mark.parametrize(
    ("field", "why"),
    [
        ("window_rotary_base", "it has window_rotary_base"),
        ("hybrid_layer_pattern", "hybrid models"),
    ],
)
def test_model_that_megatron_cannot_load_keeps_its_tensor_names(run, out, field, why):
    rewrite(run / LAST, {f"model.megatron.{field}": "1"})
    ended = export(run, out)
    assert ended.exit_code == 0 and why in ended.stderr and "own names" in ended.stderr
    assert not (out / "megatron_flags.txt").exists()
    reader = torch.distributed.checkpoint.FileSystemReader(out / "iter_0000008")
    names = {tensor["name"] for tensor in manifest_of(run / LAST)["tensors"]}
    moments = {f"optimizer.state.exp_avg.{name}" for name in names}
    assert reader.read_metadata().state_dict_metadata.keys() >= names | moments


def test_field_without_a_flag_leaves_the_model_to_the_users_script(run, out):
    rewrite(run / LAST, {"model.megatron.final_logit_softcapping": "30.0"})
    assert "no flags for final_logit_softcapping 30.0" in export(run, out).stderr
    flags = (out / "megatron_flags.txt").read_text()
    assert "--lr " in flags and "--num-layers" not in flags


def test_export_warns_of_settings_that_megatron_continues_without(tmp_path, out):
    run = copy_of(tmp_path, "1b928f8/runs/frozen")
    add_checkpoint(run, 1, 1)
    said = export(run, out, "--step", 1).stderr
    assert "continues without the rest of train.stages, train.freeze." in said


@pytest.mark.parametrize("option", [("--dtype", "bfloat16"), ("--tokenizer", "byte")])
def test_options_for_weights_alone_are_refused(run, out, option):
    assert "Remove --dtype and --tokenizer" in refusal(export(run, out, *option), out)


def test_hugging_face_and_sample_are_reached_by_way_of_megatrons_format(run, out, tmp_path):
    transformers = pytest.importorskip("transformers")
    hf = tmp_path / "hf"
    first = f"everstep checkpoint export {run} OUT --to torch_dist --step 7\n"
    said = refusal(everstep("checkpoint", "export", run, hf, "--to", "hf", "--step", 7), out)
    assert f"{first}  everstep checkpoint export OUT {hf} --to hf" in said
    assert f"{first}  everstep sample OUT" in refusal(everstep("sample", run, "--step", 7), out)

    export(run, out)
    converted = everstep("checkpoint", "export", out, hf, "--to", "hf")
    sampled = everstep("sample", out, "Hello", "--tokens", 2, "--tokenizer", "byte")

    assert converted.exit_code == 0, converted.output
    assert sampled.stdout.startswith("Hello"), sampled.output
    step = steps_of(RELEASED / "3f491d9/dense.steps.jsonl")[0]
    ids = torch.tensor(step["samples"])
    loss = transformers.AutoModelForCausalLM.from_pretrained(hf)(ids, labels=ids).loss
    assert loss.item() == pytest.approx(step["loss"], abs=1e-5)
