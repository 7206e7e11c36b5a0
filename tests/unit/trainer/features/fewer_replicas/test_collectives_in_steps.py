"""A collective across replicas costs the smaller layout only if it reaches the gradient."""

import sys
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from torch.distributed import _functional_collectives as functional
from torch.distributed import all_gather_object, all_reduce, broadcast
from torch.overrides import _get_current_function_mode_stack as modes

from everstep.trainer.features.fewer_replicas import collectives
from everstep.trainer.features.fewer_replicas.dependence import Dependence
from everstep.trainer.hooks import hooks

MEGATRON = {"__name__": "megatron.core.tensor_parallel", "all_reduce": all_reduce}
exchange = eval("lambda tensor: all_reduce(tensor)", MEGATRON)


class Experts(torch.nn.Module):
    """Like Megatron's, it exchanges its activations with other replicas."""

    __module__ = "megatron.core.transformer"

    def forward(self, tokens, scale=None):
        self.modes = modes()
        exchange(hidden := tokens * 2)
        return hidden.requires_grad_()


@pytest.fixture(autouse=True)
def world():
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    collectives.attach()
    yield
    hooks.detach_all()
    dist.destroy_process_group()


def found_in(forward_step, microbatches=2, kind=Experts):
    dependence, model = Dependence(), kind()
    for _ in range(microbatches):
        before = modes()
        output, loss_function = dependence.watch_forward(forward_step, torch.ones(4), model)
        loss_function(output)
        assert modes() == before == model.modes, "the model runs undisturbed"
        assert not (model._forward_hooks or model._forward_pre_hooks)
    return dependence.found


def summed(mask):
    all_reduce(total := mask.sum())
    return total


def gathered(mask):
    all_gather_object(counts := [None], int(mask.sum()))
    return sum(counts)


def of_first_replica(mask):
    broadcast(total := mask.sum(), 0)
    return total


COUNTS = {
    "imported by name": summed,
    "as a number": lambda mask: summed(mask).item(),
    "in a new tensor": lambda mask: torch.tensor(int(summed(mask))),
    "as an object": gathered,
    "broadcast": of_first_replica,
    "functional": lambda mask: functional.all_reduce(mask.sum(), "sum", dist.group.WORLD) + 0,
}
USES = {
    "loss": lambda model, mask, n: (model(mask), lambda out: (out.sum() / n, {})),
    "tokens": lambda model, mask, n: (model(mask), lambda out: (out.sum(), n, {})),
    "input": lambda model, mask, n: (model(mask / n), lambda out: (out.sum(), {})),
    "argument": lambda model, mask, n: (model(mask, scale=n), lambda out: (out.sum(), {})),
    "output": lambda model, mask, n: (model(mask) / n, lambda out: (out.sum(), {})),
}


@pytest.mark.parametrize("use", USES)
@pytest.mark.parametrize("count", COUNTS)
def test_a_count_from_forward_step_is_found_wherever_it_is_used(count, use):
    assert found_in(lambda mask, model: USES[use](model, mask, COUNTS[count](mask)))


@pytest.mark.parametrize("count", COUNTS)
def test_a_count_that_forward_step_only_logs_is_harmless(count):
    def forward_step(mask, model):
        logged = COUNTS[count](mask)

        def loss_function(losses):
            loss = (losses.view(-1).float() * mask.view(-1)).sum()
            return loss, mask.sum().int(), {"tokens": logged * 2}

        return model(mask[None][:, :4]), loss_function

    assert not found_in(forward_step)


def test_a_count_is_found_in_the_first_microbatch_that_uses_it():
    average, seen = torch.ones(()), []

    def forward_step(mask, model):
        seen.append(scale := average.clone() if len(seen) == 5 else torch.ones(()))
        if len(seen) == 3:
            average.lerp_(summed(mask), 0.1)
        return model(mask), lambda losses: (losses.sum() / scale, {})

    assert not found_in(forward_step, 5)
    seen.clear()
    assert found_in(forward_step, 6) == "allreduce"


def test_a_collective_in_the_scripts_own_model_is_assumed_to_reach_the_loss():
    class Normalized(Experts):
        def forward(self, tokens):
            return super().forward(tokens) / summed(tokens)

    def forward_step(mask, model):
        return model(mask), lambda losses: (losses.sum(), {})

    assert found_in(forward_step, kind=Normalized) == "Normalized's allreduce"


@pytest.mark.parametrize("is_used", [False, True])
def test_a_compiled_loss_is_followed_while_the_model_stays_compiled(is_used):
    graphs = []

    def compiled(function):
        def backend(graph, _):
            graphs.append(function)
            return graph

        return torch.compile(function, backend=backend, fullgraph=True)

    activation, weighted = compiled(lambda it: it.relu()), compiled(lambda a, b: (a * b).sum())

    class Fused(Experts):
        def forward(self, tokens):
            return super().forward(activation(tokens))

    def forward_step(mask, model):
        total = summed(mask)
        return model(mask), lambda losses: (weighted(losses, total if is_used else mask), {})

    assert bool(found_in(forward_step, kind=Fused)) == is_used
    assert graphs == [activation.__wrapped__]


def test_an_interruption_in_the_model_reaches_the_caller_and_leaves_no_mode():
    class Interrupted(Experts):
        def forward(self, _):
            raise KeyboardInterrupt

    def forward_step(mask, model):
        summed(mask)
        model(mask)

    with pytest.raises(KeyboardInterrupt):
        found_in(forward_step, kind=Interrupted)
    assert not modes()


def test_a_broadcast_within_the_replica_is_not_even_followed():
    collectives.across_replicas[tp := dist.new_group([0])] = False

    def forward_step(mask, model):
        broadcast(mask, 0, tp)
        assert not modes()
        return model(mask), lambda losses: (losses.sum(), {})

    assert not found_in(forward_step)


@pytest.mark.parametrize("is_used", [False, True])
def test_a_default_device_does_not_hide_a_collective(is_used):
    def forward_step(mask, model):
        total = summed(mask)
        return model(mask), lambda losses: (losses.sum() / (total if is_used else 1), {})

    with torch.device("cpu"):
        assert bool(found_in(forward_step)) == is_used


@pytest.mark.parametrize(
    ("ending", "reaches_gradient"),
    [
        (lambda loss, total: (loss * 2, {"loss": total[0] / total[1]}), False),
        (lambda loss, total: (loss, {"logged": total[0].item(), "own": loss.detach()}), False),
        (lambda loss, total: (loss / total[1], {}), True),
        (lambda loss, total: (loss.div_(total[1]), {}), True),
        (lambda loss, total: (loss / total.tolist()[1], {}), True),
        (lambda loss, total: (loss * (0 if total[0] > 9 else 1), {}), True),
        (lambda loss, total: (-loss if total[0] > 9 else loss.clone(), {}), True),
        (lambda loss, total: (loss, total[1].int(), {}), True),
        (lambda loss, total: (loss, int(total[1]), {}), True),
    ],
)
def test_a_collective_in_the_loss_function_counts_only_if_it_reaches_the_gradient(
    ending, reaches_gradient
):
    def loss_function(losses):
        loss = losses.sum()
        all_reduce(total := torch.stack([loss.detach(), torch.ones(())]))
        return ending(loss, total)

    assert bool(found_in(lambda mask, model: (model(mask), loss_function))) == reaches_gradient


@pytest.mark.parametrize(
    ("replicas", "name", "members", "is_across"),
    [
        (2, "undefined", [0, 1, 2, 3], True),
        (2, "undefined", [0, 2], True),
        (2, "undefined", [0, 1], False),
        (1, "undefined", [0, 1], True),
        (1, "undefined", [0], True),
        (1, "TENSOR_MODEL_PARALLEL_GROUP", [0, 1], False),
    ],
)
def test_a_group_across_tp2_replicas_is_recognized_by_its_members(
    monkeypatch, replicas, name, members, is_across
):
    class Group:
        group_desc, ranks = name, members

    peers = SimpleNamespace(ranks=range(0, 2 * replicas, 2))
    state = SimpleNamespace(get_data_parallel_group=lambda: peers, is_initialized=lambda: True)
    monkeypatch.setitem(sys.modules, "megatron.core", SimpleNamespace(parallel_state=state))
    monkeypatch.setattr(dist, "get_process_group_ranks", lambda group: group.ranks)
    monkeypatch.setattr(dist, "get_world_size", lambda: 2 * replicas)
    assert collectives.joins_replicas(Group()) == is_across
