"""What the tape of a step replays, what it refuses, and which variables a replay gets back."""

import math
import random
import sys
import weakref
from collections import Counter
from contextlib import contextmanager, nullcontext
from functools import partial
from types import SimpleNamespace
from unittest.mock import MagicMock, patch

import pytest
import torch
from torch import Tensor, nn

from everstep.trainer.features.numerics.replay import own_code, tape
from everstep.trainer.features.numerics.replay.own_code import OwnCode
from everstep.trainer.features.numerics.replay.state import SMALL_BYTES, State
from everstep.trainer.features.numerics.replay.tape import Obstacle, Sizes, Tape
from everstep.trainer.hooks import model_calls

calls = 0


@pytest.fixture(autouse=True)
def _without_megatron(monkeypatch):
    monkeypatch.setattr(own_code.hooks, "is_changed_by_script", lambda _: False)


class Model(nn.Linear):
    def __init__(self):
        super().__init__(4, 4)

    def forward(self, batch, mask=None):
        return super().forward(batch)


def squares(output):
    return output.square().sum(), 4, {}


def usual(_, model):
    return model(torch.randn(4)), squares


def run_schedule(forward_step, model, *, is_last=True):
    model.zero_grad()
    for _ in range(2):
        output, loss_of = forward_step(None, model)
        if is_last:
            loss, tokens, _ = loss_of(output)
            (loss / tokens).backward()
    return [it.grad for it in model.parameters()]


def recorded(forward_step, most_bytes=1 << 30, **options):
    model, recording = Model(), Tape([], MagicMock(), most_bytes)
    with recording.recording([model]):
        gradients = run_schedule(partial(recording.record, forward_step), model, **options)
    return recording, model, gradients


@pytest.mark.parametrize("with_losses", [False, True])
def test_a_replay_has_the_gradients_and_calls_no_more_of_the_script_than_asked(with_losses):
    loss, step = MagicMock(wraps=squares), MagicMock()
    step.side_effect = lambda _, model: (model(torch.randn(4)), loss)
    recording, model, first = recorded(step)
    assert recording.obstacle() is None and recording.has_loss_functions
    player = recording.player(sizes := Sizes(), nullcontext(), with_losses=with_losses)
    assert all(map(torch.equal, run_schedule(player, model), first))
    assert (step.call_count, loss.call_count) == (2, 4 if with_losses else 2)
    assert sizes.sums == recording.sizes.sums and sizes.elements == 8


def test_a_replay_has_the_autocast_of_the_script():
    def step(_, model):
        torch.set_autocast_enabled("cuda", True)
        try:
            return usual(None, model)
        finally:
            torch.set_autocast_enabled("cuda", False)

    recording, *_ = recorded(step)
    assert {it.autocast for it in recording._entries} == {torch.get_autocast_dtype("cuda")}


def with_weight_decay(_, model):
    return model(torch.randn(4)), lambda it: (it.sum() + model.weight.square().sum(), 4, {})


def twice(_, model):
    return model(torch.randn(4)) + model(torch.randn(4)), squares


def past_the_hooks(_, model):
    return model.forward(torch.randn(4)), squares


def with_an_encoder(_, model):
    return model(torch.randn(4) * model.bias), squares


def with_a_static_batch(_, model, batch=torch.zeros(4)):  # noqa: B008
    return model(batch.normal_()), squares


def with_a_reused_dict(_, model, extra={}):  # noqa: B006
    extra["lengths"] = torch.ones(2)
    return model(torch.randn(4), extra), squares


def scaled_in_place(_, model):
    return model(torch.randn(4)).mul_(2), squares


def scaled(_, model):
    return model(torch.randn(4)) * 2, squares


@pytest.mark.parametrize(
    ("step", "obstacle"),
    [
        (with_weight_decay, Obstacle.BYPASSED),
        (with_an_encoder, Obstacle.BYPASSED),
        (twice, Obstacle.NOT_ONE_CALL),
        (past_the_hooks, Obstacle.NOT_ONE_CALL),
        (with_a_static_batch, Obstacle.CHANGED_INPUT),
        (with_a_reused_dict, Obstacle.CHANGED_INPUT),
        (scaled_in_place, Obstacle.CHANGED_OUTPUT),
    ],
)
def test_what_a_replay_would_miss_is_an_obstacle_and_trains_as_ever(step, obstacle):
    torch.manual_seed(0)
    recording, _, gradients = recorded(step)
    torch.manual_seed(0)
    assert all(map(torch.equal, run_schedule(step, Model()), gradients))
    assert recording.obstacle() is obstacle


@contextmanager
def fp8_autocast():
    manager = SimpleNamespace(is_fp8_enabled=lambda: True)
    with patch.dict(
        sys.modules, {model_calls.ENGINE: SimpleNamespace(FP8GlobalStateManager=manager)}
    ):
        yield


@pytest.mark.parametrize("context", [torch.autograd.graph.save_on_cpu, torch.no_grad, fp8_autocast])
def test_a_context_that_a_replay_would_lack_is_an_obstacle(context):
    def step(_, model):
        with context():
            return usual(None, model)

    assert recorded(step, is_last=False)[0].obstacle() is Obstacle.IN_CONTEXT


def test_the_scripts_hooks_for_saved_tensors_stay_in_force():
    pack = MagicMock(side_effect=Tensor.detach)

    def step(_, model):
        with torch.autograd.graph.saved_tensors_hooks(pack, lambda it: it):
            return usual(None, model)

    recorded(step)
    with_tape = pack.call_count
    run_schedule(step, Model())
    assert pack.call_count == 2 * with_tape > 0


def size_of(output):
    (sizes := Sizes()).add([output])
    return sum(sizes.sums).item()


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16])
def test_masked_logits_have_no_size_and_hide_no_nan_or_overflow(dtype):
    logits = [-2.0, 3.0, -math.inf, *[torch.finfo(dtype).min] * 2]
    assert size_of(torch.tensor(logits, dtype=dtype)) == 5
    assert size_of(torch.tensor([*logits, math.inf], dtype=dtype)) == math.inf
    assert math.isnan(size_of(torch.tensor([*logits, math.nan], dtype=dtype)))


def test_a_large_output_is_measured_in_pieces(monkeypatch):
    monkeypatch.setattr(tape, "MEASURED_AT_ONCE", 100)
    (sizes := Sizes()).add([torch.ones(1, 40, 2)])
    assert sizes.sums == [20] * 4


def test_only_the_last_stage_may_change_its_output_and_then_keeps_its_loss():
    recording, model, first = recorded(scaled)
    assert recording.obstacle() is None and not recording.has_loss_functions
    replayed = run_schedule(recording.player(Sizes(), nullcontext()), model)
    assert all(map(torch.equal, replayed, first))
    assert recorded(scaled, is_last=False)[0].obstacle() is Obstacle.CHANGED_OUTPUT


def test_a_schedule_that_reads_ahead_is_an_obstacle():
    model, recording = Model(), Tape([iter([])], MagicMock(), 1 << 30)
    with recording.recording([model]):
        recording.record(usual, iter([]), model)
    assert recording.obstacle() is Obstacle.OTHER_SCHEDULE


def test_a_full_tape_frees_its_memory_and_still_measures_the_outputs():
    alive = weakref.WeakSet()

    def step(_, model):
        alive.add(mask := torch.ones(100))
        return model(torch.randn(4), mask[:1]), squares

    recording, *_ = recorded(step, most_bytes=700)
    assert recording.obstacle() is Obstacle.TOO_LARGE
    assert not alive and len(recording.sizes.sums) == 2


@pytest.mark.parametrize(("values", "obstacle"), [((1, 1), None), ((1, 0), Obstacle.TOO_LARGE)])
def test_equal_attention_masks_are_kept_once(values, obstacle):
    masks = (torch.full((1024, 1024), bool(it)) for it in values)
    step = lambda _, model: (model(torch.randn(4), mask=next(masks)), squares)  # noqa: E731
    assert recorded(step, most_bytes=3 << 19)[0].obstacle() is obstacle


def test_a_loss_function_that_holds_an_activation_is_not_kept():
    alive = weakref.WeakSet()

    def step(_, model):
        alive.add(output := model(torch.randn(4)))
        return output, lambda _: squares(output)

    recording, *_ = recorded(step)
    assert recording.obstacle() is None and not recording.has_loss_functions and not alive


def counting_hook():
    total, by_kind, box = 0, Counter(), SimpleNamespace(rows=[], sum=torch.zeros(()))

    def hook(module, *_):
        global calls
        nonlocal total
        calls += 1
        total += 1
        by_kind["text"] += 1
        box.rows.append(total)
        box.sum += 1
        module.seen = getattr(module, "seen", 0) + 1
        module.average += 1

    def counts(module):
        numbers = total, by_kind["text"], len(box.rows), int(box.sum), int(module.average)
        return calls, getattr(module, "seen", 0), *numbers

    return hook, counts


@pytest.mark.parametrize("is_complete", [False, True])
def test_the_variables_of_a_hook_are_put_back(is_complete):
    (model := nn.Linear(4, 4)).register_buffer("average", torch.zeros(()))
    hook, counts = counting_hook()
    before = counts(model)
    state = State([model], [hook], is_complete=is_complete)
    for _ in range(2):
        hook(model)
        assert len(state.changes()) == len(before)
        state.put_back()
        assert counts(model) == before and not state.changes()


def test_a_hook_that_has_removed_itself_stays_removed():
    handle = (model := nn.Linear(4, 4)).register_forward_hook(print)
    state = State([model], [])
    handle.remove()
    state.put_back()
    assert not model._forward_hooks


def test_the_copy_of_each_step_keeps_no_activation_and_nothing_large():
    model = nn.Linear(4, 4)
    model.input, model.logits = model(torch.ones(4)), [torch.ones(SMALL_BYTES)]
    alive = weakref.WeakSet([model.input, *model.logits])
    state = State([model], [])
    model.input = model.logits = None
    state.put_back()
    assert not alive and model.input is None


def test_the_generators_of_a_hook_are_found():
    own = random.Random(1), torch.Generator()
    assert State([], [lambda: own]).generators == [*own]


def test_the_variables_of_an_installed_library_are_left_alone():
    mock = MagicMock()
    state = State([], [lambda: mock])
    mock.logged = 1
    state.put_back()
    assert mock.logged == 1


def stock_model():
    model = nn.Sequential(nn.Linear(4, 4), nn.Dropout())
    model.config = SimpleNamespace(activation_func=nn.functional.gelu)
    return model


def own(*_):
    pass


Dispatcher = type("Dispatcher", (), {"__module__": "megatron.core.moe", "dispatch": own})


@pytest.mark.parametrize(
    "change",
    [
        lambda model, _: model.append(Model()),
        lambda model, _: model[0].register_forward_hook(partial(own, 1)),
        lambda model, _: model[0].weight.register_hook(own),
        lambda model, _: setattr(model[0], "forward", own),
        lambda model, _: setattr(model.config, "activation_func", own),
        lambda model, _: setattr(model[0], "dispatcher", Dispatcher()),
        lambda _, monkeypatch: monkeypatch.setattr(nn.Dropout, "forward", own),
    ],
)
def test_modules_hooks_and_patches_are_the_scripts_own_code(change, monkeypatch):
    model = stock_model()
    assert not OwnCode([model]).exists
    change(model, monkeypatch)
    assert OwnCode([model]).exists
