"""The emulator refuses what CUDA refuses, and reports what goes wrong in silence on a GPU."""

import copy
import os
import threading

import pytest
import torch

from everstep.trainer.tools.emulator.engine import WORKSPACE_SIZE
from everstep.trainer.tools.emulator.environment import EmulatorReported
from tests.emulator.forking import call


def ones(*sizes):
    return torch.ones(*sizes, device="cuda")


REFUSED = {
    "'other' of add is on the cpu": lambda: ones(3) + torch.ones(3),
    "'self' of add_ is on the cpu": lambda: torch.zeros(()).add_(ones(3).sum()),
    "'self' of index is on the cpu": lambda: torch.ones(3)[ones(3).long()],
    "'tensors' of cat is on the cpu": lambda: torch.cat([ones(3), torch.ones(3)]),
    "can't convert cuda:0 device type tensor": lambda: ones(3).numpy(),
    "'cuda' device type for generator": lambda: ones(3).normal_(generator=torch.Generator()),
    "not implemented for Long": lambda: ones(2, 2).long() @ ones(2, 2).long(),
    "aligned to 16 bytes": lambda: torch._grouped_mm(ones(65)[1:].view(1, 8, 8), ones(1, 8, 8)),
    "invalid device ordinal": lambda: torch.ones(1, device="cuda:1"),
}


def attempt(message):
    with pytest.raises((RuntimeError, TypeError), match=message):
        REFUSED[message]()


@pytest.mark.parametrize("message", REFUSED)
def test_it_refuses_what_cuda_refuses(message):
    call(attempt, message)


def use_cuda_after_a_fork():
    ones(1)
    if (child := os.fork()) == 0:
        try:
            ones(1)
        except RuntimeError as error:
            os._exit(0 if "forked subprocess" in str(error) else 1)
        os._exit(1)
    return os.waitpid(child, 0)[1]


def test_a_forked_child_cannot_use_cuda():
    assert call(use_cuda_after_a_fork) == 0


def train_on_the_second_gpu():
    torch.cuda.set_device(1)
    model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.GELU(), torch.nn.Linear(8, 1))
    inputs, hooks = torch.randn(5, 4), []
    (wanted,) = torch.autograd.grad(model(inputs).sum(), model[0].weight)
    model.cuda()[0].weight.register_hook(lambda _: hooks.append(threading.current_thread()))
    model(inputs.cuda()).sum().backward()
    assert model[0].weight.grad.device == torch.device("cuda", 1)
    assert torch.equal(model[0].weight.grad.cpu(), wanted)
    assert hooks and threading.main_thread() not in hooks
    assert torch.empty(3, device="cuda").isnan().all()


def test_it_computes_the_cpus_bits_and_runs_backward_in_the_thread_of_the_device():
    call(train_on_the_second_gpu, gpus=2)


def draw():
    torch.manual_seed(1)
    on_host, on_gpu = torch.get_rng_state(), torch.cuda.get_rng_state()
    first, second = (torch.dropout(ones(1000), 0.25, train=True) for _ in range(2))
    assert torch.equal(torch.get_rng_state(), on_host)
    assert not torch.equal(first, second) and 200 < int((first == 0).sum()) < 300
    torch.cuda.set_rng_state(on_gpu)
    assert torch.equal(torch.dropout(ones(1000), 0.25, train=True), first)


def test_a_gpu_has_a_generator_of_its_own():
    call(draw)


def copy_to_pinned_memory():
    host = torch.zeros(3, pin_memory=True)
    host.copy_(ones(3), non_blocking=True)
    before = host.tolist()
    torch.cuda.synchronize()
    return before, host.tolist()


def test_an_asynchronous_copy_arrives_when_it_is_waited_for():
    assert call(copy_to_pinned_memory) == ([0, 0, 0], [1, 1, 1])


def wait_for_a_copy_in_two_threads():
    """The copy is long, so that one thread still delivers it when the other looks at its end."""
    host, both, seen = torch.zeros(1 << 24, pin_memory=True), threading.Barrier(2), []

    def look(stream):
        both.wait()
        stream.synchronize()
        seen.append(float(host[-1]))

    for number in range(1, 6):
        host.copy_(ones(1).expand(len(host)) * number, non_blocking=True)
        other = threading.Thread(target=look, args=[torch.cuda.current_stream()])
        other.start()
        look(torch.cuda.current_stream())
        other.join()
    return seen


def test_a_copy_has_arrived_for_every_thread_that_waited_for_it():
    assert call(wait_for_a_copy_in_two_threads) == [1, 1, 2, 2, 3, 3, 4, 4, 5, 5]


def read_on_another_stream(*, carefully):
    values, side = ones(3), torch.cuda.Stream()
    if carefully:
        side.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(side):
        values.sum()
    torch.cuda.synchronize()


def free_what_another_stream_reads(*, carefully):
    values, side = ones(3), torch.cuda.Stream()
    side.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(side):
        values.sum()
    if carefully:
        values.record_stream(side)


def reuse_pinned_memory(*, carefully):
    host = torch.zeros(3, pin_memory=True)
    host.to("cuda", non_blocking=True)
    if carefully:
        torch.cuda.synchronize()
    host.fill_(1)
    torch.cuda.synchronize()


def allocate_in_a_new_thread(*, carefully):
    torch.cuda.set_device(1)
    device = ones(1).device if carefully else ones(1).device.type
    thread = threading.Thread(target=torch.ones, args=(1,), kwargs={"device": device})
    thread.start()
    thread.join()


MISTAKES = {
    read_on_another_stream: "RACE: sum reads on stream 16 what fill_ writes on stream 0",
    free_what_another_stream_reads: "FREED: memory of stream 0 is freed while sum may still use",
    reuse_pinned_memory: "RACE: pinned memory changed",
    allocate_in_a_new_thread: "CONTEXT: this process also uses GPU 0",
}


def act(mistake, carefully):
    mistake(carefully=carefully)


@pytest.mark.parametrize("mistake", MISTAKES)
def test_it_reports_a_mistake_and_not_its_remedy(mistake):
    call(act, mistake, True, gpus=2)
    with pytest.raises(EmulatorReported, match=MISTAKES[mistake]):
        call(act, mistake, False, gpus=2)


def copy_deeply():
    view = torch.arange(6.0, device="cuda")[2:]
    copied = copy.deepcopy(view)
    view.zero_()
    return copied.device.type, copied.tolist()


def test_a_deep_copy_has_memory_of_its_own_on_the_gpu():
    assert call(copy_deeply) == ("cuda", [2.0, 3.0, 4.0, 5.0])


def count_workspaces():
    matrix, sizes = ones(2, 2), []
    for step in (
        lambda: matrix @ matrix,
        lambda: matrix @ matrix,
        lambda: torch.cuda.set_stream(torch.cuda.Stream()) or ones(2, 2) @ ones(2, 2),
        torch._C._cuda_clearCublasWorkspaces,
    ):
        step()
        sizes.append(torch.cuda.memory_allocated() >> 20)
    return sizes


def test_each_stream_that_multiplies_keeps_a_workspace_of_the_real_size(monkeypatch):
    monkeypatch.setenv(WORKSPACE_SIZE, str(32 << 20))
    assert call(count_workspaces) == [32, 32, 64, 0]


def call_in_background(module, statement):
    names = {
        "__name__": module,
        "torch": torch,
        "event": torch.cuda.current_stream().record_event(),
    }
    thread = threading.Thread(target=exec, args=[statement, names])
    thread.start()
    thread.join()


@pytest.mark.parametrize("statement", ["event.query()", "torch.cuda.set_device(0)"])
def test_only_eversteps_background_threads_must_not_call_the_driver_with_the_gil(statement):
    call(call_in_background, "megatron.loader", statement)
    with pytest.raises(EmulatorReported, match="GIL: a background thread of everstep"):
        call(call_in_background, "everstep.new", statement)
