"""A script that can use --moe-use-upcycling.

Megatron builds the dense model only through a model provider, and passes it to `load_checkpoint`
under a keyword that this has lost.
"""

from functools import partial

import pretrain_plain
from megatron.core.models.gpt import GPTModel
from megatron.core.models.gpt.gpt_layer_specs import get_gpt_layer_with_transformer_engine_spec
from megatron.core.transformer.moe import upcycling_utils
from megatron.training.global_vars import get_run_config
from pretrain_plain import forward_step


def model_provider(config=None, pg_collection=None, **_):
    config = config or get_run_config().model.transformer
    layer = get_gpt_layer_with_transformer_engine_spec(config.num_moe_experts)
    return GPTModel(config, layer, 64, 16, pg_collection=pg_collection)


def upcycle(*args, load_kwargs, plain=upcycling_utils.load_and_upcycle_model):
    return plain(*args, load_args=[load_kwargs.pop("model")], load_kwargs=load_kwargs)


if __name__ == "__main__":
    upcycling_utils.load_and_upcycle_model = upcycle
    pretrain_plain.pretrain = partial(pretrain_plain.pretrain, model_provider=model_provider)
    pretrain_plain.main(forward_step)
