"""What docs/reduced-tp.md says that a lower TP degree gains is what the planner estimates."""

from dataclasses import replace

import pytest

from benchmarks import published
from benchmarks.lib.megatron_losses import CONFIGS, H100
from benchmarks.published import figure_6_on_megatron, ntp_job
from everstep.elastic.planning.forecast import outcome_of_loss
from everstep.elastic.planning.shape.job_shape import cluster_devices
from everstep.trainer.config.file import load
from everstep.trainer.model.job_shape import job_shape

PAGE = (CONFIGS.parent / "docs/reduced-tp.md").read_text(encoding="utf-8")


def layout(tensor, stages):
    return f"TP{tensor} x PP{stages}" if stages > 1 else f"TP{tensor}"


@pytest.mark.parametrize(
    ("model", "tensor", "stages", "gpus", "lost"),
    [
        ("8B", 4, 1, 16, "GPU"),
        ("70B", 8, 2, 128, "GPU"),
        ("70B", 4, 8, 256, "GPU"),
        ("70B", 4, 8, 1024, "Node"),
    ],
)
def test_manual_has_the_planned_guest_and_its_gain(model, tensor, stages, gpus, lost):
    replicas = gpus // (tensor * stages)
    settings = [
        f"cluster.nodes={gpus // 8}",
        "cluster.spare_devices=0",
        f"script.world_size={gpus}",
        f"megatron.neighbors={tensor}",
        f"megatron.guests.degrees={[*range(1, tensor + 1)]}",
        f"parallel.tensor={tensor}",
        f"parallel.pipeline={stages}",
        f"parallel.replicas={replicas}",
        f"train.global_batch_size={32 * replicas}",
    ]
    if stages > 1:
        settings.append(f"megatron.microbatch_group={stages}")
    config = load(CONFIGS / f"llama-3.1-{model.lower()}.yaml", settings)
    shape = job_shape(config).with_megatron(memory=H100)
    same_degree = shape.with_megatron(guests=replace(shape.megatron.guests, degrees=(tensor,)))
    devices = cluster_devices(gpus // 8, 8)
    failed = devices[: 8 if lost == "Node" else 1]

    best = outcome_of_loss(shape, devices, failed)
    other = outcome_of_loss(same_degree, devices, failed)

    (guest,) = best.guests
    cells = [f"{model}, {layout(tensor, stages)}", f"{gpus:,}", lost]
    cells.append(layout(guest.degree, guest.stages))
    cells += [f"{100 * share:.1f}" for share in (best.throughput, other.throughput, best.dropping)]
    assert " | ".join(cells) in PAGE


@pytest.mark.chaos
def test_benchmark_states_the_losses_of_the_papers_job():
    first, *table, shrinking = (ours for *_, ours in figure_6_on_megatron(ntp_job(), range(20)))
    text = " ".join(published.__doc__.split())
    for free_and_exact in table:
        assert f"| {free_and_exact.replace('/', '|')} |" in text
    assert f"would be {shrinking}" in text
    assert f"loses {first.split()[-1]} from the first failure" in text
