"""pretrain_captions.py with pretrained models: DINOv2 sees the shapes, and DistilGPT2 names them.

Both come from the Hugging Face Hub. The encoder is that of transformers, and the language model is
Megatron's, so that it can be tensor-parallel. --num-layers and --vocab-size may cut it short.
"""

import sys
from functools import cached_property
from pathlib import Path

import torch
from megatron.core.transformer.spec_utils import ModuleSpec
from pretrain_captions import Parts, main
from safetensors.torch import load_file

# `make conda-setup` installs transformers there.
sys.path.append(str(Path(sys.prefix, "packages/optional")))

ENCODER, LANGUAGE_MODEL = "facebook/dinov2-small", "distilbert/distilgpt2"
OF_A_LAYER = {
    "self_attention.linear_qkv.layer_norm_": ("ln_1.", None),
    "self_attention.linear_qkv.": ("attn.c_attn.", 0),
    "self_attention.linear_proj.": ("attn.c_proj.", 1),
    "mlp.linear_fc1.layer_norm_": ("ln_2.", None),
    "mlp.linear_fc1.": ("mlp.c_fc.", 0),
    "mlp.linear_fc2.": ("mlp.c_proj.", 1),
}
"""Megatron's names with those of GPT-2, and the axis that tensor parallelism divides."""


def file_of_language_model(name):
    from huggingface_hub import hf_hub_download

    return hf_hub_download(LANGUAGE_MODEL, name)


class Dino(torch.nn.Module):
    def __init__(self):
        from transformers import Dinov2Model

        super().__init__()
        self.model = Dinov2Model.from_pretrained(ENCODER).train()

    def forward(self, pixels):
        return self.model(pixels).last_hidden_state


class Pretrained(Parts):
    pixels, tokens_per_image = 28, 5

    @cached_property
    def tokenizer(self):
        from tokenizers import Tokenizer

        return Tokenizer.from_file(file_of_language_model("tokenizer.json"))

    def tokenize(self, caption):
        return self.tokenizer.encode(f" {caption}.").ids

    def encoder(self, config, groups):
        return ModuleSpec(Dino), 384

    def initialize(self, language_model):
        saved = load_file(file_of_language_model("model.safetensors"))
        tensor, own = language_model.pg_collection.tp, dict(language_model.named_parameters())

        def load(ours, theirs, axis):
            if axis is not None and axis < theirs.ndim:
                theirs = theirs[: language_model.vocab_size].chunk(tensor.size(), axis)[
                    tensor.rank()
                ]
            parameter = own.pop(ours)
            parameter.data.copy_(theirs[: len(parameter)])

        load("embedding.word_embeddings.weight", saved["transformer.wte.weight"], 0)
        load("embedding.position_embeddings.weight", saved["transformer.wpe.weight"], None)
        for kind in "weight", "bias":
            load(f"decoder.final_layernorm.{kind}", saved[f"transformer.ln_f.{kind}"], None)
            for layer in range(language_model.config.num_layers):
                for ours, (name, axis) in OF_A_LAYER.items():
                    theirs = saved[f"transformer.h.{layer}.{name}{kind}"].t()
                    if "c_attn" in name:
                        # Megatron keeps the query, key and value of each head together.
                        theirs = theirs.unflatten(0, (3, 12, 64)).transpose(0, 1).flatten(0, 2)
                    load(f"decoder.layers.{layer}.{ours}{kind}", theirs, axis)
        assert not own, [*own]


if __name__ == "__main__":
    main(Pretrained())
