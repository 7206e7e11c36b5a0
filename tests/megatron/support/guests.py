"""Runs jobs in which replicas that lost a GPU continue as guests, for comparison with Megatron."""

import re
from collections import defaultdict
from functools import partial

import pytest
import torch

from tests.gpu.stock_megatron import results
from tests.gpu.stock_megatron.jobs import SMALL
from tests.megatron.support.jobs import run_job
from tests.megatron.support.numbered import SCRIPT, samples

# A guest draws other dropout masks. A large epsilon keeps Adam from hiding a wrong scale of the
# gradient, and from amplifying the rounding errors of gradients that should be zero.
FLAGS = f"{SMALL} --hidden-dropout 0 --attention-dropout 0 --adam-eps 1e-3 --micro-batch-size 1"
# The model is so small that the planner would always find dropping faster, and that a step
# is all communication.
SETTINGS = ("megatron.damaged_replicas=guest", "megatron.network_gbps=1e12")
SHORT = f"{FLAGS} --train-iters 4 --eval-interval 3 --lr-warmup-iters 1"


def run_with_guests(folder, *flags, settings=(), patches=(), **options):
    """As `run_job`, with Transformer Engine and the script that writes down its samples."""
    options = {"script": SCRIPT, "transformer_engine": True} | options
    patches = (partial(record_weights, folder), shorten_messages, *patches)
    return run_job(folder, *flags, settings=(*SETTINGS, *settings), patches=patches, **options)


def shorten_messages():
    """A patch: as in a large model, two ranks need several messages, in the right order."""
    from everstep.ntp.padded import guest_link

    guest_link.MESSAGE_ELEMENTS = 2000


def degrees(job):
    """The tensor-parallel degree of each replica, in each plan."""
    return [[stages[0] for stages in plan["degrees"]] for plan in job.entries("plan")]


def check_like_stock(job, stock, *, tolerance=1e-5, stages=1):
    """Assert that the job has all steps of the run `stock`, with their samples, losses and norms,
    that it ends on its weights, and that the emulator found nothing new."""
    assert job.run.summary["outcome"] == "completed", job.run.output
    assert not any(plan["lost_steps"] for plan in job.entries("plan"))
    assert [line["loss"] for line in job.run.steps] == pytest.approx(stock.losses, abs=tolerance)
    for line, step in zip(job.run.steps, stock.steps.values(), strict=True):
        if step.grad_norm:
            assert line["grad_norm"] == pytest.approx(step.grad_norm, rel=10 * tolerance), line
    assert samples(job) == samples(stock)
    ours, theirs = job.ranks.ranks, stock.ranks
    for rank, each in enumerate(ours):
        stage, within = divmod(rank, len(ours) // stages)
        expected = theirs[stage * len(theirs) // stages + within]
        torch.testing.assert_close(each.weights, expected.weights, atol=tolerance, rtol=0)
    assert not results.reports_beyond(stock, job.reports)
    # With default settings, this warning would have dropped the replica.
    for log in job.folder.glob("run/logs/*.log"):
        assert not re.findall("as requested, but the loop .*", log.read_text(errors="replace"))
    assert not job.run.left_over


def record_weights(folder):
    """A patch: in generations with guests, each rank writes down the weights of each step."""
    from everstep.trainer.features.reduced_tp.guest import GuestRank
    from everstep.trainer.rank.steps import StepCoordinator

    def write(rank, model):
        assignment, step = rank._assignment, rank._watch.step
        if not assignment.plan.guests:
            return
        named = {
            _global_name(chunk, name): tensor.detach().cpu()
            for chunk in model
            for name, tensor in chunk.state_dict().items()
            if isinstance(tensor, torch.Tensor) and "_extra_state" not in name
        }
        world = assignment.guest.replicas[0] if assignment.guest else "whole"
        name = f"{assignment.plan.generation}-{step}-{world}-{assignment.rank}"
        torch.save(named, folder / f"{name}.partial")
        (folder / f"{name}.partial").rename(folder / f"{name}.weights")

    compute, begin = GuestRank._compute, StepCoordinator.training_begins

    def computing(guest, *args):
        _before_finalizing(guest, guest._model)
        compute(guest, *args)

    def beginning(steps):
        _before_finalizing(steps, steps._committer.state.model)
        begin(steps)

    def _before_finalizing(rank, model):
        """By then all weights are gathered, and the expert bias is still that of the step."""
        if "finish_grad_sync" not in vars(model[0]):
            finish = model[0].finish_grad_sync
            model[0].finish_grad_sync = lambda **kwargs: (write(rank, model), finish(**kwargs))

    GuestRank._compute, StepCoordinator.training_begins = computing, beginning


def _global_name(chunk, name):
    """The name that a tensor has without pipeline parallelism."""
    from megatron.core.utils import unwrap_model

    model = unwrap_model(chunk)
    if model.share_embeddings_and_output_weights:
        name = name.replace("output_layer.weight", "embedding.word_embeddings.weight")
    layers = model.decoder.layers
    return re.sub(r"(?<=decoder\.layers\.)\d+", lambda n: f"{layers[int(n[0])].layer_number}", name)


def steps_with_equal_weights(job):
    """Assert that guests have computed with the bits of the whole replicas; returns these steps.

    It compares the sets of values of each parameter, and so knows nothing of everstep's routes.
    """
    found = defaultdict(lambda: defaultdict(set))
    for file in job.folder.glob("*.weights"):
        generation, step, world, _ = file.stem.split("-")
        for name, tensor in torch.load(file).items():
            name = re.sub(r"(local_experts\.|weight|bias)\d+", r"\1", name)
            found[int(generation), int(step), world][name] |= {*tensor.unique().tolist()} - {0}
    committed = {(line["generation"], line["step"]) for line in job.run.steps}
    compared = [key for key in found if key[:2] in committed and key[2] != "whole"]
    for generation, step, world in compared:
        ours, theirs = found[generation, step, world], found[generation, step, "whole"]
        differing = [name for name in {*ours, *theirs} if ours[name] != theirs[name]]
        assert not differing, f"in step {step}, guest {world} has other weights: {differing}"
    return sorted({step for _, step, _ in compared})
