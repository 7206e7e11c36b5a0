"""A model whose rotary base was changed computes what one that was built with it does."""

import pytest
import torch
from families import EXPERTS, FAMILIES, LATENT, OTHERS, SIZES, model

from everstep.ntp.layout.model_metadata import ModelRefused
from everstep.ntp.uneven.model.layers import build_chunk
from everstep.ntp.uneven.model.measure import EXACT, whole_slot
from everstep.ntp.uneven.model.rotary import set_rotary_base
from everstep.trainer.config.run import RunConfig
from everstep.trainer.own_loop.model.provider import definition_of
from everstep.trainer.own_loop.model.request import request_of

TRAIN = {"steps": 1, "global_batch_size": 2, "micro_batch_size": 1, "seq_length": 12}
OLD, NEW = 100, 70_000
MODELS = {
    "part of the channels": SIZES | {"kv_channels": 16, "rotary_percent": 0.5},
    "llama3": FAMILIES["llama_3_1"] | {"kv_channels": 16},
    "llama3 with a band": OTHERS["llama_4"],
    "yarn": FAMILIES["gpt_oss"] | {"kv_channels": 16},
    "windows with their own base": OTHERS["gemma_3"],
    "windows without yarn": OTHERS["olmo_3"],
    "latent, yarn": model(EXPERTS | {"num_query_groups": 10}, **LATENT, mtp_num_layers=1),
    "latent, rope": OTHERS["deepseek_v2_lite"],
}


def built(sizes, base):
    config = RunConfig.model_validate({"model": sizes | {"rotary_base": base}, "train": TRAIN})
    defined = definition_of(request_of(config))
    chunk, random = build_chunk(defined, EXACT, whole_slot(defined)).double(), torch.Generator()
    for each in chunk.parameters():
        each.data.normal_(0, 0.5, generator=random)
    return chunk


def results(chunk):
    """The gradient of the embedding, which every layer affects, and the fused kernel's tables."""
    tokens = torch.arange(12)[None]
    loss = chunk(tokens, None, None, labels=tokens).sum()
    (gradient,) = torch.autograd.grad(loss, chunk.embedding.word_embeddings.weight)
    cached = (m.get_cached_cos_sin(12) for m in chunk.modules() if hasattr(m, "inv_freq_extra"))
    return torch.cat([gradient.flatten(), *(t.flatten() for pair in cached for t in pair)])


@pytest.mark.parametrize("name", MODELS)
@torch.compiler.set_stance("force_eager")
def test_a_changed_base_is_that_of_a_new_model(name):
    chunk, wanted = built(MODELS[name], OLD), results(built(MODELS[name], NEW))
    before = results(chunk)
    assert not torch.equal(before, wanted)
    set_rotary_base(chunk, NEW)
    assert torch.equal(results(chunk), wanted)
    set_rotary_base(chunk, None)
    assert torch.equal(results(chunk), before)


def test_a_model_without_rotary_embeddings_has_no_base_to_change():
    chunk = built(OTHERS["gpt_2"], OLD)
    set_rotary_base(chunk, None)
    with pytest.raises(ModelRefused, match="position_embedding_type is learned_absolute"):
        set_rotary_base(chunk, NEW)
