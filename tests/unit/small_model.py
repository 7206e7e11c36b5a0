"""The sizes of a model for the planner, whose guests take no time to communicate."""

from everstep.elastic.planning.shape.model_sizes import ModelSizes
from everstep.ntp.padded.padding import Sizes


def small_model(tensor, layers):
    return ModelSizes(
        sizes=Sizes(tensor=tensor, heads=12, query_groups=12, ffn=768),
        layers=layers,
        expert_layers=0,
        hidden=192,
        vocabulary=384,
        sequence=96,
        head_channels=16,
        head_parameters=2 * 192 * 16,
        group_parameters=2 * 192 * 16,
        latent_parameters=0,
        mlp_matrices=2,
        expert_hidden=0,
        experts_per_token=0,
        weight_bytes=2,
        gradient_bytes=4,
        optimizer_bytes=12,
        optimizer_instances=1,
        flops=1e12,
        network_bytes=float("inf"),
    )
