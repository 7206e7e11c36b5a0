"""What a rank keeps of a step's first run, whatever the script reports, and what that shows."""

import sys
import weakref
from math import inf, nan
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest
import torch

from everstep.trainer.features.numerics.judging.rank_result import RankResult
from everstep.trainer.features.numerics.rerun_hooks import local_results
from everstep.trainer.hooks.wrapping import wrap

UNKNOWN = RankResult()


class Machine:
    """Megatron's rerun state machine with `--rerun-mode disabled`."""

    def get_mode(self):
        return "disabled"

    def validate_result(self, result, message):
        if result.isnan():
            raise RuntimeError(message)


@pytest.fixture(autouse=True)
def megatron(monkeypatch):
    module = SimpleNamespace(machine=Machine(), RerunMode=SimpleNamespace(DISABLED="disabled"))
    module.get_rerun_state_machine = lambda: module.machine
    monkeypatch.setitem(sys.modules, "megatron.core", SimpleNamespace(rerun_state_machine=module))
    loop = SimpleNamespace(iteration=lambda call: call.arguments["iteration"])
    monkeypatch.setattr(local_results, "library", SimpleNamespace(current=lambda: loop))
    monkeypatch.setattr(local_results, "LocalNorms", MagicMock())
    monkeypatch.setattr(torch.cuda, "synchronize", lambda: None)
    return module


def train(*steps, is_measured=False, result=({}, 0, 1.0)):
    def train_step(forward_backward_func, iteration):
        forward_backward_func()
        return result

    local = local_results.LocalResults(lambda _: is_measured)
    for step, passes in enumerate(steps):
        wrap(train_step, local.train_step)(passes, step)
    return local


def reporting(loss):
    return lambda: [{"lm loss": loss}, {"lm loss": loss}]


def checking(machine, *norms):
    def passes():
        for norm in map(torch.tensor, norms):
            for kind in "NaN", "Inf":
                machine.validate_result(result=norm, message=f"found {kind} in local grad norm")

    return passes


def test_the_last_two_steps_are_known():
    local = train(*(reporting(torch.tensor([loss, 8])) for loss in (1.0, 2.0, 3.0)))
    assert [*map(local.own, range(4))] == [UNKNOWN, RankResult(4, 16), RankResult(6, 16), UNKNOWN]


@pytest.mark.parametrize(
    ("loss", "expected"),
    [
        (torch.tensor(3.0), RankResult(6, 2)),
        (3.0, RankResult(6, 2)),
        ((torch.tensor(3.0), 8), RankResult(6, 16)),
        *((odd, UNKNOWN) for odd in ("text", None, (), {"a": 1}, torch.ones(3), torch.ones(0))),
        (torch.ones(1000)[0], UNKNOWN),
        (torch.ones(1).to_sparse(), UNKNOWN),
    ],
)
def test_a_loss_of_an_unusual_form_is_unknown(loss, expected):
    assert train(reporting(loss)).own(0) == expected


def test_a_loss_that_the_script_has_not_detached_holds_no_activation():
    alive = weakref.WeakSet()

    def passes():
        activation = torch.ones(1000, requires_grad=True)
        alive.add(activation)
        return [{"loss": activation.square().mean()}]

    local = train(passes)
    assert not alive and local.own(0) == RankResult(1, 1)


@pytest.mark.parametrize(("is_measured", "first"), [(False, 0), (True, 1)])
def test_a_static_tensor_never_gives_the_loss_of_a_later_step(is_measured, first):
    static = torch.zeros(())
    local = train(*[lambda: [{"loss": static.add_(1)}]] * 2, is_measured=is_measured)
    assert [local.own(step).loss_sum for step in (0, 1)] == [first, 2]


def test_each_norm_that_megatron_checks_counts_once(megatron):
    assert train(checking(megatron.machine, 3.0, 4.0)).own(0).grad_norm == 5
    assert not vars(megatron.machine)


def test_a_scripts_own_check_runs_and_stays(megatron):
    own = megatron.machine.validate_result = MagicMock()
    train(checking(megatron.machine, 3.0))
    assert megatron.machine.validate_result is own and own.call_count == 2


def test_checks_that_go_by_their_calling_line_are_left_alone(megatron):
    megatron.Caller = SimpleNamespace(lineno=0)
    megatron.machine.get_mode = lambda: "validate_results"
    assert train(checking(megatron.machine, 3.0)).own(0) == UNKNOWN


def test_megatrons_error_is_held_back_only_if_all_ranks_will_see_the_nan(megatron):
    passes = checking(megatron.machine, nan)
    for seen in ({}, 0, nan), ({"loss": torch.tensor(inf)}, 0, None):
        train(passes, result=seen)
    for unseen in ({}, 0, 1.0), ({}, 0, None), ({}, 1, nan), None:
        with pytest.raises(RuntimeError, match="found NaN"):
            train(passes, result=unseen)
