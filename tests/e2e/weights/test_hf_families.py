"""Each family at a small size goes to Megatron's format and back, and keeps its logits.

tests/gpu/stock_megatron/test_from_hugging_face.py shows that Megatron computes them too.
"""

import json
import os
import subprocess
import sys
from functools import cache

import pytest
import torch
from safetensors.torch import save_file

from everstep.trainer.tools.weights.commands import export
from everstep.trainer.tools.weights.families import table
from everstep.trainer.tools.weights.sample import in_transformers
from everstep.trainer.tools.weights.trained import open_trained
from tests.add_ons import add_on, how_to_install
from tests.e2e.weights import read_exports
from tests.e2e.weights.small_models import FAMILIES, small_config
from tests.safetensors_files import weights_in

transformers = pytest.importorskip("transformers")

TRANSFORMERS_4 = add_on("transformers4")
TOKENS = torch.randint(256, (2, 12), generator=torch.Generator().manual_seed(0))
IN_CI = ("llama", "deepseek_v3", "gpt_oss")
"""Between them, these have every kind of attention and the usual layouts of experts."""
SAMPLED = [pytest.param(f, marks=() if f in IN_CI else pytest.mark.chaos) for f in FAMILIES]


@pytest.fixture(autouse=True)
def uncompiled():
    with torch.compiler.set_stance("force_eager"), torch.no_grad():
        yield


def random_model(config, kind=transformers.AutoModelForCausalLM):
    torch.manual_seed(0)
    model = kind.from_config(config, attn_implementation="eager", experts_implementation="eager")
    for name, each in model.state_dict().items():
        # Activations and logits are of the order of 1, as in a trained model.
        noise = 0.15 * torch.randn_like(each)
        each.copy_(noise + each if "norm" in name else noise)
    return model.eval()


def there_and_back(model, folder):
    """Convert folder/hf to folder/start, and that to folder/back. Keep the model's logits by it."""
    export(f"hf:{folder / 'hf'}", folder / "start", "torch_dist", None, None)
    export(folder / "start", folder / "back", "hf", None, None)
    torch.save((TOKENS, model(input_ids=TOKENS, use_cache=False).logits), folder / "back.pt")
    return folder / "back"


def family_in(folder):
    return json.loads((folder / "config.json").read_text())["model_type"]


@pytest.fixture(scope="module")
def exports(tmp_path_factory):
    @cache
    def export_of(family):
        folder = tmp_path_factory.mktemp(family)
        model = random_model(transformers.AutoConfig.for_model(family, **small_config(family)))
        model.save_pretrained(folder / "hf", max_shard_size="50KB")
        return there_and_back(model, folder)

    return export_of


def test_every_family_has_a_small_model():
    assert {*FAMILIES} == {name for name, each in table.FAMILIES.items() if not each.same_as}


@pytest.mark.parametrize("family", SAMPLED)
def test_a_model_returns_with_the_same_bits_and_logits(exports, family):
    back = exports(family)
    assert family_in(back) == family
    torch.testing.assert_close(weights_in(back), weights_in(back.with_name("hf")), rtol=0, atol=0)
    assert read_exports.logits_error(back) < 1e-5


@pytest.mark.parametrize("family", SAMPLED)
def test_sampling_uses_a_model_with_the_same_logits(exports, family):
    back = exports(family)
    model = in_transformers(open_trained(back.with_name("start") / "release"))
    tokens, logits = torch.load(f"{back}.pt")
    torch.testing.assert_close(model(tokens).logits, logits, rtol=0, atol=1e-5)


@pytest.mark.chaos
def test_all_exports_have_the_same_logits_in_transformers_4(exports):
    if not TRANSFORMERS_4.exists() and not os.environ.get("CI"):
        pytest.skip(how_to_install("transformers4"))
    read = subprocess.run(
        [sys.executable, read_exports.__file__, *map(exports, FAMILIES)],
        env=os.environ | {"PYTHONPATH": str(TRANSFORMERS_4), "TORCHDYNAMO_DISABLE": "1"},
        stdout=subprocess.PIPE,
        check=True,
    )
    version, errors = json.loads(read.stdout.splitlines()[-1])
    assert version.startswith("4.57.") and len(errors) == len(FAMILIES)
    assert not {folder: error for folder, error in errors.items() if not error < 1e-5}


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


@pytest.mark.chaos
@pytest.mark.parametrize(
    ("kind", "family", "text", "vision"),
    [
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
    model = random_model(config, transformers.AutoModelForImageTextToText)
    model.save_pretrained(tmp_path / "hf")
    back = there_and_back(model, tmp_path)
    assert family_in(back) == family
    assert read_exports.logits_error(back) < 1e-5


@pytest.mark.parametrize("width", [6, 16, 32])
@pytest.mark.parametrize("is_transposed", [False, True])
def test_stacked_experts_are_read_in_either_orientation(tmp_path, width, is_transposed):
    """Qwen3-VL was published transposed. At two of the widths, one of the matrices is square."""
    arguments = small_config("qwen3_moe") | {"moe_intermediate_size": width}
    model = random_model(transformers.AutoConfig.for_model("qwen3_moe", **arguments))
    tensors = {
        name: (each.mT if is_transposed and ".experts." in name else each).contiguous()
        for name, each in model.state_dict().items()
    }
    assert "model.layers.0.mlp.experts.gate_up_proj" in tensors
    model.config.save_pretrained(tmp_path / "hf")
    save_file(tensors, tmp_path / "hf/model.safetensors")
    assert read_exports.logits_error(there_and_back(model, tmp_path)) < 1e-5
