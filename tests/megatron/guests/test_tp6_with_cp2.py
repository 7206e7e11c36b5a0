"""NVIDIA's example of nonuniform TP: a replica at TP8 x CP2 continues at TP6.

One CP rank loses GPUs 2 and 5, and the other 1 and 3. No job runs. One process builds Megatron's
model for each of the 28 ranks in turn, and copies along their routes.
"""

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
import yaml
from megatron_stage import MegatronStage

from everstep.health.events import DeviceId
from everstep.ntp.padded.padding import Sizes, key_copies, padded, padded_vocabulary
from everstep.trainer.base.assignment import RankContext
from everstep.trainer.base.signed_store import SignedStore
from everstep.trainer.config.file import load_settings
from everstep.trainer.features.reduced_tp import guest_rendezvous
from everstep.trainer.features.reduced_tp.guest_model.blocks import Shards
from everstep.trainer.model.job_shape import job_shape
from tests.emulator.forking import call
from tests.gpu.stock_megatron.jobs import SMALL
from tests.megatron.support.jobs import run_job

LOST = DeviceId(2, 2), DeviceId(2, 5), DeviceId(3, 1), DeviceId(3, 3)
FULL = Sizes(tensor=8, heads=64, query_groups=8, ffn=112)
"""Llama 70B's heads. At TP6 each size needs padding, and each query group is split in two."""
HIDDEN, CHANNELS, VOCABULARY = 16, 2, 128
FLAGS = f"""--tensor-model-parallel-size 8 --context-parallel-size 2 --sequence-parallel
--num-attention-heads {FULL.heads} --group-query-attention --num-query-groups {FULL.query_groups}
--hidden-size {HIDDEN} --kv-channels {CHANNELS} --ffn-hidden-size {FULL.ffn} --swiglu
--seq-length 8192 --max-position-embeddings 8192 --global-batch-size 64"""


@pytest.fixture(scope="module")
def job_file(tmp_path_factory):
    folder = tmp_path_factory.mktemp("job")
    given = {"settings": ["megatron.damaged_replicas=guest"], "options": "--dry-run"}
    run = run_job(folder, SMALL, FLAGS, gpus=8, nodes=4, transformer_engine=True, **given).run
    assert run.exit_code == 0, run.output
    path = folder / "job.yaml"
    path.write_text(run.output[run.output.index("#") :])
    return path


def test_everstep_plan_gives_tp6(job_file):
    failures = [f"--fail={gpu}" for gpu in LOST]
    line = [sys.executable, "-m", "everstep", "plan", job_file, *failures]
    said = " ".join(subprocess.check_output(line, text=True).split())
    assert "2 of 4 replicas at full TP, 1 guest of 2 replicas at TP6" in said


@pytest.mark.parametrize("is_sharded", [False, True], ids=["plain", "distributed optimizer"])
def test_the_routes_move_every_weight_and_gradient_once(job_file, is_sharded):
    config = load_settings(yaml.safe_load(job_file.read_text()), "the job")
    stage = MegatronStage(job_shape(config))
    stage.commit(0)
    for gpu in LOST:
        stage.kill(gpu)
    stage.answer()
    assignments = [RankContext(None, config, stage.plan, it) for it, _ in stage.plan.placement]
    assert [it.degree for it in assignments] == [8] * 16 + [6] * 12
    call(exchange, assignments, is_sharded, transformer_engine=True)


def exchange(assignments, is_sharded):
    """Send each element's number, as its weight and its gradient, and add up what arrives."""
    ranks = [Rank(it, is_sharded) for it in assignments]
    with (
        patch.object(guest_rendezvous, "keeper"),
        patch.object(guest_rendezvous, "Link"),
        ThreadPoolExecutor(len(ranks)) as pool,
    ):
        routes = list(pool.map(partial(Rank.connect, store=dist.HashStore()), ranks))
    for full in range(16):
        for guest in range(16, 28):
            deliver(routes[full].weights, full, routes[guest].weights, guest)
            deliver(routes[guest].gradients, guest, routes[full].gradients, full)
    for rank in ranks:
        rank.check_arrivals()


def deliver(sends, sender, receives, receiver):
    given = [route.views for route in sends if route.peer == receiver]
    taken = [route.views for route in receives if route.peer == sender]
    for sources, targets in zip(given, taken, strict=True):
        for source, target in zip(sources, targets, strict=True):
            assert source.shape == target.shape
            target.add_(source)


class Rank:
    """A rank's model. It holds NaN wherever it has nothing to send, and 0 where it may receive."""

    def __init__(self, assignment, is_sharded):
        from megatron.core import parallel_state
        from torch.testing._internal.distributed.fake_pg import FakeStore

        self.assignment = assignment
        degree = assignment.degree
        rank = assignment.plan.rank_in_world(assignment.place)
        dist.init_process_group("fake", rank=rank, world_size=2 * degree, store=FakeStore())
        parallel_state.initialize_model_parallel(
            degree, context_parallel_size=2, create_gloo_process_groups=False
        )
        model = build_model(degree, is_sharded)
        self.shards = Shards([model], key_copies(FULL, degree), spans_stages=False)
        parallel_state.destroy_model_parallel()
        dist.destroy_process_group()

        # Mark the elements that Megatron's reduction would leave on this rank.
        cp_rank, tp_rank = divmod(rank, degree)
        for bucket in model.buffers[0].buckets:
            (bucket.grad_data.chunk(2)[cp_rank] if is_sharded else bucket.grad_data).fill_(1)
        self.arrivals = []
        for index, (name, parameter) in enumerate(model.named_parameters()):
            numbers = shard_numbers(name, 10_000 * index + 1, degree)[tp_rank]
            own = numbers * parameter.main_grad.cpu()
            sent, received = parameter.detach(), parameter.main_grad
            if assignment.guest:
                sent, received = received, sent
            sent.copy_(own.where(own > 0, torch.nan))
            received.zero_()
            if name.endswith("qkv.weight") and not assignment.guest:
                # Both halves of a query group add to the gradient of its keys and values.
                own[-2 * CHANNELS :] *= 2
            self.arrivals.append((name, received, own))

    def connect(self, store):
        flows = {"frozen": [], "buffers": [], "sums": []}
        weights, gradients = self.shards.given, self.shards.taken
        if self.assignment.guest:
            weights, gradients = gradients, weights
        flows |= {"weights": weights(), "gradients": gradients(of_gradient=True)}
        signed = SignedStore(store, "token", 1)
        return guest_rendezvous.GuestRendezvous(signed, self.assignment).connect(flows)[1]

    def check_arrivals(self):
        assert any(expected.any() for _, _, expected in self.arrivals)
        for name, received, expected in self.arrivals:
            assert torch.equal(received.cpu(), expected), (self.assignment.place, name)


def build_model(degree, is_sharded):
    from megatron.core.distributed import DistributedDataParallel, DistributedDataParallelConfig
    from megatron.core.models.gpt import GPTModel, gpt_layer_specs
    from megatron.core.tensor_parallel import model_parallel_cuda_manual_seed
    from megatron.core.transformer import TransformerConfig

    sizes = padded(FULL, degree, replicas=2)
    config = TransformerConfig(
        tensor_model_parallel_size=degree,
        context_parallel_size=2,
        sequence_parallel=True,
        num_layers=2,
        hidden_size=HIDDEN,
        kv_channels=CHANNELS,
        num_attention_heads=sizes.heads,
        num_query_groups=sizes.query_groups,
        ffn_hidden_size=sizes.ffn,
        gated_linear_unit=True,
        add_bias_linear=False,
    )
    model_parallel_cuda_manual_seed(0)
    layer = gpt_layer_specs.get_gpt_layer_with_transformer_engine_spec()
    vocabulary = padded_vocabulary(VOCABULARY, FULL.tensor, degree)
    model = GPTModel(config, layer, vocabulary, 8192, position_embedding_type="none").cuda()
    ddp = DistributedDataParallelConfig(use_distributed_optimizer=is_sharded)
    return DistributedDataParallel(config, ddp, model)


def shard_numbers(name, first, degree):
    """Number a parameter's elements from `first`, and return each TP rank's, with 0 as padding."""
    sizes = padded(FULL, degree, replicas=2)

    def rows(count):
        return torch.arange(first, first + count * HIDDEN).float().view(count, HIDDEN)

    def shards(real, padded_rows):
        padding = torch.zeros(padded_rows - len(real), HIDDEN)
        return torch.cat([real, padding]).view(degree, -1, HIDDEN)

    if "norm" in name:
        return rows(1).expand(degree, HIDDEN)
    if "linear_qkv" in name:
        # A group has eight query heads, a key and a value.
        groups = rows(FULL.query_groups * 10 * CHANNELS).view(FULL.query_groups, 10, -1)
        if degree == 6:
            groups = groups[:, [0, 1, 2, 3, 8, 9, 4, 5, 6, 7, 8, 9]]
        return shards(groups.view(-1, HIDDEN), (sizes.heads + 2 * sizes.query_groups) * CHANNELS)
    if "linear_proj" in name:
        return shards(rows(FULL.heads * CHANNELS), sizes.heads * CHANNELS).mT
    if "linear_fc1" in name:
        return torch.cat([shards(half, sizes.ffn) for half in rows(2 * FULL.ffn).chunk(2)], dim=1)
    if "linear_fc2" in name:
        return shards(rows(FULL.ffn), sizes.ffn).mT
    return shards(rows(VOCABULARY), padded_vocabulary(VOCABULARY, FULL.tensor, degree))
