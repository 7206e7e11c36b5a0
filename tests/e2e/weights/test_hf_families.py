"""Each family at a small size, imported and exported, with transformers 5 and 4 as the oracles."""

import json
import os
import subprocess
import sys
from functools import cache
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from safetensors.torch import load_file, save_file

from everstep.ntp.uneven.model.measure import measure
from everstep.trainer.config.families import table
from everstep.trainer.config.file import load
from everstep.trainer.config.hf import model_of
from everstep.trainer.own_loop.model.provider import definition_of
from everstep.trainer.own_loop.model.request import request_of
from everstep.trainer.weights.find_checkpoint import newest_checkpoint
from everstep.trainer.weights.hf_config import hf_config
from everstep.trainer.weights.hf_export import write_hf
from everstep.trainer.weights.sample import whole_model
from everstep.trainer.weights.sources import HuggingFace, Saved
from everstep.trainer.weights.torch_dist import Megatron, why_not_megatron, write_torch_dist
from tests.add_ons import add_on, how_to_install
from tests.e2e.weights import read_exports
from tests.e2e.weights.in_float64 import AllInFloat64, transformers
from tests.e2e.weights.small_models import (
    FAMILIES,
    OF_JOB_FILES,
    WITHOUT_TRANSFORMERS_4,
    small_config,
)
from tests.support.forked import run_everstep

TRANSFORMERS_4 = add_on("transformers4")
TOKENS = torch.randint(256, (2, 12), generator=torch.Generator().manual_seed(0))
JOB = {
    "cluster": {"nodes": 1, "devices_per_node": 1},
    "parallel": {"tensor": 1, "replicas": 1},
    "data": {"kind": "mock"},
    "train": {"steps": 2, "global_batch_size": 2, "micro_batch_size": 2, "seq_length": 12}
    | {"dtype": "float32", "learning_rate": 0.01, "warmup_steps": 0},
}
STEPS = [0, pytest.param(2, marks=pytest.mark.chaos)]


@pytest.fixture(autouse=True)
def uncompiled():
    with torch.compiler.set_stance("force_eager"):
        yield


def save_random(config, folder, kind=transformers.AutoModelForCausalLM):
    """Save a model of transformers in float64; returns its logits."""
    torch.manual_seed(0)
    with AllInFloat64(), torch.no_grad():
        model = kind.from_config(
            config, dtype=torch.float64, attn_implementation="eager", experts_implementation="eager"
        )
        for name, each in model.state_dict().items():
            # Activations and logits are of the order of 1, as in a trained model.
            noise = 0.15 * torch.randn_like(each)
            each.copy_(noise + each if "norm" in name else noise)
            # megatron-core keeps the bias of experts in float32, which holds these values.
            if name.endswith("correction_bias"):
                each.copy_(each.half())
        logits = model.eval()(input_ids=TOKENS, use_cache=False).logits
    model.save_pretrained(folder, max_shard_size="100KB")
    return logits


def open_job(folder, model, **kwargs):
    """A job file, and the model that it describes."""
    (file := folder / "job.yaml").write_text(json.dumps(JOB | {"model": model} | kwargs))
    config = load(file)
    definition = definition_of(request_of(config))
    return SimpleNamespace(
        file=file, config=config, definition=definition, specs=measure(definition).tensors
    )


def logits_of(job, source, dtype):
    return whole_model(job.definition, job.specs, source, dtype)(TOKENS, None, None)


def import_job(folder):
    named = {"hf": str(folder), "check": False}
    job = open_job(folder, named, checkpoint={"initial": f"hf:{folder}"})
    job.source = HuggingFace(str(folder), job.config.model)
    assert not list(job.source.validation_errors(job.specs))
    return job


def write_export(job, dtype, out):
    """Export the weights that a job would begin with."""
    model = job.config.model
    fields = model.as_megatron() | model.megatron | {"vocab_size": model.vocab_size}
    named = hf_config(fields, 12, json.loads(model.hf_config or "{}"))
    # The defaults of some families lie outside so small a vocabulary.
    named["pad_token_id"] = None
    saved = SimpleNamespace(whole=job.source.read, dtype=dtype)
    out.mkdir()
    write_hf(saved, job.specs, model_of(named), named, dtype, out, lambda: None)


@pytest.fixture(scope="module")
def jobs(tmp_path_factory):
    """The job of each small model, with the `source` of its weights."""

    @cache
    def job_of(name):
        folder = tmp_path_factory.mktemp(name)
        if name in FAMILIES:
            config = transformers.AutoConfig.for_model(name, **small_config(name))
            logits = save_random(config, folder)
            job = import_job(folder)
            job.family, job.logits = name, logits
            return job
        family, model = OF_JOB_FILES[name]
        job = open_job(folder, model | {"check": False, "init_method_std": 0.2})
        torch.manual_seed(0)
        drawn = {
            spec.name: 0.15 * torch.randn(spec.shape) + ("norm" in spec.name) for spec in job.specs
        }
        job.family, job.source = family, SimpleNamespace(read=lambda spec, _: drawn[spec.name])
        return job

    return job_of


@pytest.fixture(scope="module")
def exports(jobs):
    """The export of each small model after so many steps of a real job. Our logits for these
    weights are saved next to it."""

    @cache
    def export_of(name, steps):
        job = jobs(name)
        out, logits = (
            job.file.with_name(f"after-{steps}"),
            logits_of(job, job.source, torch.float32),
        )
        if steps:
            run, log = job.file.with_name("run"), job.file.with_name("log")
            for command in (
                ["run", job.file, "--run-dir", run],
                ["checkpoint", "export", run, out, "--to", "hf"],
            ):
                assert run_everstep([*map(str, command)], log)[0] == 0, log.read_text()
            trained = Saved(newest_checkpoint(str(run)))
            before, logits = logits, logits_of(job, trained, torch.float32)
            assert (logits - before).abs().max() > 1e-2
        else:
            write_export(job, torch.float32, out)
        assert json.loads((out / "config.json").read_text())["model_type"] == job.family
        torch.save((TOKENS, logits), f"{out}.pt")
        return out

    return export_of


def test_every_family_has_a_small_model():
    assert {*FAMILIES} == {name for name, each in table.FAMILIES.items() if not each.same_as}


@pytest.mark.parametrize("family", FAMILIES)
def test_an_import_has_the_logits_of_transformers(jobs, family):
    job = jobs(family)
    with AllInFloat64():
        logits = logits_of(job, job.source, torch.float64)
    assert float((logits - job.logits).abs().max()) < 1e-9


@pytest.mark.parametrize("reader", ["ours", pytest.param("stock", marks=pytest.mark.chaos)])
@pytest.mark.parametrize("family", FAMILIES)
def test_weights_survive_both_formats(jobs, family, reader, tmp_path):
    job = jobs(family)
    model, why_not = job.config.model, why_not_megatron(job.config, job.specs)
    if reader == "stock" and (why_not or model.megatron.get("post_layernorm")):
        pytest.skip(why_not or "megatron-core's layers have no norms after attention and MLP")
    write_export(job, torch.float64, out := tmp_path / "out")
    copies = [HuggingFace(str(out), model)]
    if not why_not:
        saved = SimpleNamespace(whole=job.source.read, dtype=torch.float64)
        write_torch_dist(saved, job.specs, job.config, torch.float64, out, lambda: None)
        folder = out / "release"
        if reader == "stock":
            script, folder = Path(__file__).with_name("stock_megatron.py"), tmp_path / "stock"
            command = [sys.executable, script, job.file, out / "release", folder]
            subprocess.run(command, check=True, timeout=300)
        copies.append(Megatron(folder, 256))
    for again in copies:
        assert not list(again.validation_errors(job.specs))
        for spec in job.specs:
            pair = (each.read(spec, torch.float64) for each in (job.source, again))
            torch.testing.assert_close(*pair, rtol=0, atol=0)


@pytest.mark.parametrize("name", FAMILIES | OF_JOB_FILES)
@pytest.mark.parametrize("steps", STEPS)
def test_an_export_has_our_logits_in_transformers_5(exports, name, steps):
    assert read_exports.logits_error(exports(name, steps)) < 1e-5


@pytest.mark.chaos
@pytest.mark.parametrize("steps", STEPS)
def test_all_exports_have_our_logits_in_transformers_4(exports, steps):
    if not TRANSFORMERS_4.exists() and not os.environ.get("CI"):
        pytest.skip(how_to_install("transformers4"))
    folders = {name: str(exports(name, steps)) for name in FAMILIES | OF_JOB_FILES}
    read = subprocess.run(
        [sys.executable, read_exports.__file__, *folders.values()],
        env=os.environ | {"PYTHONPATH": str(TRANSFORMERS_4), "TORCHDYNAMO_DISABLE": "1"},
        stdout=subprocess.PIPE,
        check=True,
    )
    version, by_folder = json.loads(read.stdout.splitlines()[-1])
    errors = {name: by_folder[folder] for name, folder in folders.items()}
    assert version.startswith("4.57.")
    assert {name for name, error in errors.items() if error is None} == WITHOUT_TRANSFORMERS_4
    assert not {name: error for name, error in errors.items() if not (error or 0) < 1e-5}


VISION = {
    "hidden_size": 8,
    "intermediate_size": 8,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
}
QWEN_VISION = {"depth": 1, "hidden_size": 8, "intermediate_size": 8, "num_heads": 2}
QWEN_VISION |= {"out_hidden_size": 32, "num_position_embeddings": 4, "patch_size": 2}
QWEN_VISION |= {"deepstack_visual_indexes": [0]}
MROPE = {
    "rope_parameters": {"rope_type": "default", "rope_theta": 500.0, "mrope_section": [2, 1, 1]}
}


@pytest.mark.parametrize(
    ("kind", "family", "text", "vision"),
    [
        ("gemma3", "gemma3_text", {}, VISION | {"image_size": 32, "patch_size": 2}),
        (
            "llama4",
            "llama4_text",
            {},
            VISION | {"projector_input_dim": 8, "projector_output_dim": 8},
        ),
        ("qwen3_vl", "qwen3", MROPE, QWEN_VISION),
        ("qwen3_vl_moe", "qwen3_moe", MROPE, QWEN_VISION),
    ],
)
def test_the_text_model_of_a_multimodal_one_is_imported(tmp_path, kind, family, text, vision):
    config = transformers.AutoConfig.for_model(
        kind, text_config=small_config(family) | text, vision_config=vision
    )
    wanted = save_random(config, tmp_path, transformers.AutoModelForImageTextToText)
    for is_published in (False, True):
        # Qwen published its experts transposed.
        for file in tmp_path.glob("*.safetensors") if is_published and "vl" in kind else ():
            tensors = load_file(file)
            save_file(
                {
                    n: (t.mT if ".experts." in n else t).clone().contiguous()
                    for n, t in tensors.items()
                },
                file,
            )
        job = import_job(tmp_path)
        with AllInFloat64():
            assert float((logits_of(job, job.source, torch.float64) - wanted).abs().max()) < 1e-9
    write_export(job, torch.float32, out := tmp_path / "out")
    assert json.loads((out / "config.json").read_text())["model_type"] == family
    torch.save((TOKENS, wanted), f"{out}.pt")
    assert read_exports.logits_error(out) < 1e-5
