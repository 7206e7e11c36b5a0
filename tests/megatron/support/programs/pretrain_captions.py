"""A MIMO script in Megatron-LM's form that knows nothing of everstep. It captions drawn shapes.

--modules says where the vision encoder and the language model run:

- homogeneous: both on Megatron's global groups, as one model.
- colocated: the encoder has a grid with --encoder-tp over the same GPUs. Each of its replicas takes
  a part of the language model's microbatch.
- apart: the first --encoder-tp x --encoder-dp GPUs have the encoder, and the others the language
  model. Each rank builds a data loader for its own replica.
"""

import os
from dataclasses import dataclass, replace
from functools import partial

import torch
import torch.distributed as dist
from megatron.core import parallel_state
from megatron.core.distributed import finalize_model_grads
from megatron.core.enums import ModelType
from megatron.core.hyper_comm_grid import HyperCommGrid
from megatron.core.models.gpt import GPTModel, gpt_layer_specs
from megatron.core.models.mimo import MimoModel, MimoModelConfig
from megatron.core.models.mimo.submodules.vision import VisionModalitySubmodules
from megatron.core.pipeline_parallel.multimodule_communicator import MultiModulePipelineCommunicator
from megatron.core.process_groups_config import (
    MultiModuleProcessGroupCollection,
    ProcessGroupCollection,
)
from megatron.core.transformer.module import Float16Module
from megatron.core.transformer.spec_utils import ModuleSpec
from megatron.core.transformer.transformer_block import TransformerBlock
from megatron.training import arguments, get_args, global_vars, pretrain
from megatron.training.argument_utils import model_config_from_args as config_from_args
from megatron.training.argument_utils import pretrain_cfg_container_from_args
from megatron.training.initialize import _set_random_seed
from megatron.training.models import MimoBuildConfig
from megatron.training.models.base import ModelBuilder
from megatron.training.models.dist_utils import (
    prepare_existing_model_chunks_for_distributed_training as distribute,
)

IMAGES, LANGUAGE = "images", "language"
COLORS = {"red": (1.0, 0, 0), "green": (0, 1.0, 0), "blue": (0, 0, 1.0), "yellow": (1.0, 1.0, 0)}
SHAPES = {
    "square": lambda x, y: torch.maximum(x.abs(), y.abs()),
    "circle": torch.hypot,
    "diamond": lambda x, y: x.abs() + y.abs(),
}
WORDS = ("", "a", "and", *COLORS, *SHAPES)
GROUPS = {
    "tp": "tp", "cp": "cp", "pp": "pp", "dp": "dp", "dp_cp": "cp dp", "intra_dp_cp": "cp dp",
    "dp_gtp_remat": "dp", "dp_cp_gtp_remat": "cp dp", "tp_cp": "tp cp", "tp_dp": "tp dp",
    "tp_dp_cp": "tp cp dp", "mp": "tp pp", "intra_dist_opt": "tp cp dp pp", "gtp_remat": "cp",
}  # fmt: skip
EXPERT_GROUPS = {
    "expt_tp": "expt_tp", "ep": "ep", "expt_dp": "expt_dp", "intra_expt_dp": "expt_dp",
    "expt_dp_gtp_remat": "expt_dp", "tp_ep": "expt_tp ep", "tp_ep_pp": "expt_tp ep pp",
    "tp_ep_pp_with_egtp_remat": "expt_tp ep pp", "expt_gtp_remat": "expt_tp",
}  # fmt: skip


class Encoder(torch.nn.Module):
    """Four patches of an image, through one transformer layer."""

    def __init__(self, config, groups):
        super().__init__()
        self.patches = torch.nn.Linear(3 * 4 * 4, config.hidden_size)
        self.block = TransformerBlock(config, layer_spec(config), pg_collection=groups)

    def forward(self, pixels):
        patches = pixels.unfold(2, 4, 4).unfold(3, 4, 4).permute(2, 3, 0, 1, 4, 5)
        hidden = self.patches(patches.reshape(4, len(pixels), -1).to(self.patches.weight.dtype))
        return self.block(hidden, None).transpose(0, 1)


class Parts:
    """The models and the tokenizer. Another script has pretrained ones."""

    pixels, tokens_per_image = 8, 4

    def tokenize(self, caption):
        return [WORDS.index(word) for word in caption.split()]

    def encoder(self, config, groups):
        """Its spec, and the width of its output."""
        return ModuleSpec(Encoder, {"config": config, "groups": groups}), config.hidden_size

    def initialize(self, language_model):
        pass


class Captions(torch.utils.data.Dataset):
    """A sample has images of one shape each, and then a caption that names them."""

    def __init__(self, parts, samples, seed):
        self.parts, self.samples, self.seed = parts, samples, seed

    def __len__(self):
        return self.samples

    def __getitem__(self, number):
        args, generator = get_args(), torch.Generator().manual_seed(self.seed + number)

        def choose(choices):
            return [*choices][torch.randint(len(choices), (), generator=generator)]

        shown = [(choose(COLORS), choose(SHAPES)) for _ in range(choose(args.images))]
        caption = self.parts.tokenize(" and ".join(f"a {color} {shape}" for color, shape in shown))
        first = len(shown) * self.parts.tokens_per_image
        text = torch.zeros(args.seq_length + 1, dtype=torch.long)
        text[:first] = args.vocab_size - 1
        text[first : first + len(caption)] = torch.tensor(caption)
        mask = torch.zeros(args.seq_length)
        mask[first - 1 : first - 1 + len(caption)] = 1
        pixels = torch.stack([self.draw(*each, generator) for each in shown])
        return {"text": text, "mask": mask, "pixels": pixels}

    def draw(self, color, shape, generator):
        x, y, radius = torch.rand(3, generator=generator) * 0.4 - 0.2
        axis = torch.linspace(-1, 1, self.parts.pixels)
        inside = SHAPES[shape](axis[:, None] - x, axis[None] - y) < 0.6 + radius
        return torch.tensor(COLORS[color])[:, None, None] * inside


class Loader:
    """The share of this rank's replica in each round of microbatches."""

    def __init__(self, dataset, replicas, consumed):
        args = get_args()
        self.dataset, self.stride = dataset, args.micro_batch_size * args.data_parallel_size
        self.size = self.stride // replicas.size()
        self.first = consumed + dist.get_rank(replicas) * self.size

    def __next__(self):
        samples = [self.dataset[self.first + each] for each in range(self.size)]
        self.first += self.stride
        batch = {key: [each[key] for each in samples] for key in samples[0]}
        return {key: (torch.cat if key == "pixels" else torch.stack)(batch[key]) for key in batch}

    def save_state(self):
        return self.first

    def restore_state(self, state):
        self.first = state


def datasets_provider(parts, groups, sizes):
    datasets = [Captions(parts, size, 10**6 * part) for part, size in enumerate(sizes)]
    if get_args().modules != "apart":
        return datasets
    (own,) = groups.values()
    state, consumed = global_vars.get_train_state(), (0, 0, 0)
    if get_args().skip_consumed:
        consumed = state.consumed_train_samples, state.consumed_valid_samples, 0
    return [Loader(each, own.dp, first) for each, first in zip(datasets, consumed, strict=True)]


def forward_step(groups, iterator, model):
    batch = {key: value.cuda() for key, value in next(iterator).items()}
    text, pixels = batch["text"], batch["pixels"].flatten(0, -4)
    if get_args().modules == "colocated":
        parts = groups[IMAGES].dp.size() // parallel_state.get_data_parallel_world_size()
        pixels = pixels.chunk(parts)[groups[IMAGES].dp.rank() % parts]
    losses, mask = model(
        input_ids=text[:, :-1],
        position_ids=torch.arange(get_args().seq_length).expand(len(text), -1).cuda(),
        labels=text[:, 1:].contiguous(),
        loss_mask=batch["mask"],
        modality_inputs={IMAGES: {"encoder": {"pixels": pixels}}},
    )
    return losses, partial(loss_function, mask)


def loss_function(mask, losses):
    loss, tokens = (losses.float() * mask).sum(), mask.sum().int()
    return loss, tokens, {"lm loss": torch.stack([loss.detach(), tokens])}


def layer_spec(config):
    if get_args().transformer_impl == "local":
        return gpt_layer_specs.get_gpt_layer_local_spec(config.num_moe_experts)
    return gpt_layer_specs.get_gpt_layer_with_transformer_engine_spec(config.num_moe_experts)


def make_grid(offset, tensor, replicas, stages=1, experts=1):
    """A grid, and its process groups if this rank is in it."""
    grid = HyperCommGrid([tensor, 1, replicas, stages], ["tp", "cp", "dp", "pp"], offset, "nccl")
    shape = [1, experts, tensor * replicas // experts, stages]
    grid.register_view("expert", shape, ["expt_tp", "ep", "expt_dp", "pp"], ["pp"])
    groups = ProcessGroupCollection()
    for view, dimensions in (None, GROUPS), ("expert", EXPERT_GROUPS):
        names = dict.fromkeys(dimensions.values())
        made = {each: grid.create_pg(each.split(), view=view) for each in names}
        vars(groups).update({name: made[each] for name, each in dimensions.items()})
    groups.embd = groups.pos_embd = None
    return grid, groups if grid.is_current_rank_in_grid() else None


def make_grids(args):
    """The grid of each module, and the process groups of those that this rank has."""
    dist.init_process_group("nccl")
    language = args.tensor_model_parallel_size, args.data_parallel_size
    encoder = args.encoder_tp, args.encoder_dp or dist.get_world_size() // args.encoder_tp
    others = args.pipeline_model_parallel_size, args.expert_model_parallel_size
    offset = args.encoder_tp * args.encoder_dp
    made = {IMAGES: make_grid(0, *encoder), LANGUAGE: make_grid(offset, *language, *others)}
    groups = {name: own for name, (_, own) in made.items() if own}
    return {name: grid for name, (grid, _) in made.items()}, groups


def build_model(parts, config, grids, groups):
    args, language = get_args(), groups.get(LANGUAGE)
    small = {"num_layers": 1, "num_moe_experts": None, "moe_ffn_hidden_size": None}
    small |= {"pipeline_model_parallel_size": 1, "expert_model_parallel_size": 1}
    tensor = args.encoder_tp if grids else config.tensor_model_parallel_size
    small |= {"tensor_model_parallel_size": tensor, "tensor_parallel_num_weight_shards": tensor}
    small |= {"expert_tensor_parallel_size": 1, "expert_tensor_parallel_num_weight_shards": 1}
    vision = replace(config, **small, sequence_parallel=False)
    encoder, width = parts.encoder(vision, groups.get(IMAGES))
    linear = {"in_features": width, "out_features": config.hidden_size}
    images = ModuleSpec(
        VisionModalitySubmodules,
        {"pg_collection": groups.get(IMAGES)},
        {
            "encoders": {"encoder": encoder},
            "input_projections": [ModuleSpec(torch.nn.Linear, linear)],
        },
    )
    stage = language.pp.rank() if language else 0
    gpt = {
        "config": config,
        "transformer_layer_spec": layer_spec(config),
        "vocab_size": args.padded_vocab_size,
        "max_sequence_length": args.max_position_embeddings,
        "pre_process": stage == 0,
        "post_process": stage == config.pipeline_model_parallel_size - 1,
        "share_embeddings_and_output_weights": not args.untie_embeddings_and_output_weights,
        "scatter_embedding_sequence_parallel": False,
        "pg_collection": language,
    }
    mimo = MimoModelConfig(
        ModuleSpec(GPTModel, gpt),
        {IMAGES: images},
        special_token_ids={IMAGES: args.vocab_size - 1},
        module_to_grid_map=grids or None,
    )
    model = MimoModel(mimo, language and language.cp, language and language.tp)
    if model.language_model is not None:
        parts.initialize(model.language_model)
    for module in model.modality_submodules.values():
        module.config = vision
        module.encoders.requires_grad_(not args.freeze_encoder)
    model.pg_collection = language or groups.get(IMAGES)
    return model


def finalize_gradients(model, groups, _chunks, tokens, **_):
    """Each module sums over its own replicas, and all divide by the tokens of the global batch."""
    language = groups.get(LANGUAGE)
    total = (tokens * bool(language and language.tp.rank() == 0)).float()
    dist.all_reduce(total)
    for name, module in {LANGUAGE: model.language_model, **model.modality_submodules}.items():
        if module is not None:
            finalize_model_grads([module], None, pg_collection=groups[name])
            module.scale_gradients(1 / total)


@dataclass(kw_only=True)
class Modules(MimoBuildConfig):
    """The configuration of a model whose modules have grids."""

    _build: object = None

    def get_builder_cls(self):
        return Builder


class Builder(ModelBuilder):
    def build_model(self, *_, **__):
        raise NotImplementedError

    def build_distributed_models(self, ddp_config, **_):
        return [self._model_config._build(self._model_config.transformer, ddp_config)]


def build_modules(parts, grids, groups, config, ddp_config):
    """Each module is wrapped for data parallelism by itself."""
    name, own = [*groups.items()][-1]
    seeded = {f"{each}_group": getattr(own, each) for each in ("pp", "dp", "tp", "ep", "gtp_remat")}
    seeded |= {"etp_group": own.expt_tp, "egtp_remat_group": own.expt_gtp_remat}
    _set_random_seed(get_args().seed + len(name), **seeded)
    model = build_model(parts, config, grids, groups)
    if LANGUAGE in groups:
        (model.language_model,) = distribute([model.language_model], config, own, ddp_config)
    if IMAGES in groups:
        (model.modality_submodules[IMAGES],) = distribute(
            [model.modality_submodules[IMAGES]],
            model.modality_submodules[IMAGES].config,
            groups[IMAGES],
            replace(ddp_config),
            mixed_precision_wrapper=EncoderInHalf,
        )
    model.rng_state_key_prefix = f"{name}."
    model.model_type = ModelType.encoder_or_decoder
    config.finalize_model_grads_func = partial(finalize_gradients, model, groups)
    config.no_sync_func = model.no_sync
    return model


class EncoderInHalf(Float16Module):
    def forward(self, **inputs):
        return super().forward(**inputs, fp32_output=False)


def add_arguments(parser):
    group = parser.add_argument_group("captions")
    group.add_argument("--modules", choices=("homogeneous", "colocated", "apart"), required=True)
    group.add_argument("--encoder-tp", type=int, default=1)
    group.add_argument("--encoder-dp", type=int, default=0, help="only with --modules apart")
    group.add_argument("--freeze-encoder", action="store_true")
    group.add_argument("--skip-consumed", action="store_true", help="or loaders start at sample 0")
    group.add_argument("--images", type=int, nargs="+", default=[1], help="how many a sample has")
    return parser


def parse_arguments():
    """Megatron's flags for parallelism and batches are those of the language model."""
    args = arguments.parse_args(add_arguments)
    world_size = args.world_size
    if args.modules == "apart":
        args.world_size = args.mimo_llm_world_size = world_size - args.encoder_tp * args.encoder_dp
        args.dataloader_type = "external"
    arguments.validate_args(args, {"tokenizer_type": "NullTokenizer"})
    args.world_size, args.padded_vocab_size = world_size, args.vocab_size
    global_vars.set_args(args)
    return args


def main(parts):
    args, options, groups = parse_arguments(), {}, {}
    if args.modules == "homogeneous":
        model = config_from_args(args)
        options["model_provider"] = lambda config, **_: build_model(parts, config, {}, {})
    else:
        torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
        grids, groups = make_grids(args)
        model = config_from_args(args, model_config_cls=Modules)
        model._build = partial(build_modules, parts, grids, groups)
    if args.modules == "apart":
        parallel_state._set_global_memory_buffer()
        model.transformer.variable_seq_lengths = True
        model.transformer.pipeline_dtype = args.params_dtype
        options = {
            "skip_model_parallel_init": True,
            "pg_collection": MultiModuleProcessGroupCollection(
                groups, LANGUAGE if LANGUAGE in groups else None
            ),
            "p2p_communicator": MultiModulePipelineCommunicator(
                grids,
                {IMAGES: [LANGUAGE], LANGUAGE: []},
                model.transformer,
                dim_mapping={"s": 0, "b": 1, "h": 2},
                module_output_ndim={IMAGES: 2},
            ),
        }
    config = pretrain_cfg_container_from_args(args, model)
    global_vars.set_run_config(config)
    provider = partial(datasets_provider, parts, groups)
    provider.is_distributed = True
    step = partial(forward_step, groups)
    pretrain(config, provider, ModelType.encoder_or_decoder, step, **options)


if __name__ == "__main__":
    main(Parts())
