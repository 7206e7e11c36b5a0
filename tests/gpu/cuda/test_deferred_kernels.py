"""Kernels that are launched after an unfinished collective wait for it, and the host does not."""

import threading

import pytest
import torch

from tests.e2e.torchrun.jobs import until
from tests.emulator.forking import call

QUEUE = 1024


def hold_stream():
    """Stop the current stream, as a collective does whose peers have not come yet."""
    from everstep.trainer.tools.emulator.library import Hold

    return Hold(torch.cuda.current_stream(), "a collective")


def train(is_held):
    """Three updates of a small language model, in which the host never reads from the GPU."""
    torch.manual_seed(0)
    layer = torch.nn.TransformerEncoderLayer(16, 2, 32, dropout=0.2, batch_first=True)
    model = torch.nn.Sequential(torch.nn.Embedding(50, 16), layer, torch.nn.Linear(16, 50)).cuda()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    losses = []
    for _ in range(3):
        hold = hold_stream() if is_held else None
        tokens = torch.randint(50, (2, 9), device="cuda")
        logits = model(tokens[:, :-1].contiguous()).flatten(0, 1)
        losses.append(torch.nn.functional.cross_entropy(logits, tokens[:, 1:].flatten()))
        optimizer.zero_grad()
        losses[-1].backward()
        optimizer.step()
        assert torch.cuda.current_stream().query() is not is_held
        if hold:
            hold.release()
    weights = torch.nn.utils.parameters_to_vector(model.parameters())
    return torch.stack(losses).tolist(), weights.tolist()


def test_the_host_runs_a_whole_step_ahead_and_the_bits_stay_the_same():
    losses, weights = call(train, True)
    assert (losses, weights) == call(train, False)
    assert all(3 < each < 5 for each in losses)


def wait_across_streams():
    values, side = torch.zeros(1, device="cuda"), torch.cuda.Stream()
    with torch.cuda.stream(side):
        side.wait_stream(torch.cuda.default_stream())
        hold = hold_stream()
        values += torch.tensor(2.0)
    assert torch.ones(1, device="cuda").item() == 1
    torch.cuda.current_stream().wait_stream(side)
    values *= 3
    assert not torch.cuda.current_stream().query()
    hold.release()
    return values.item()


def test_only_streams_that_wait_for_a_collective_are_held_by_it():
    assert call(wait_across_streams) == 6


def index_out_of_range():
    table, index = torch.ones(3, device="cuda"), torch.full((1,), 7, device="cuda")
    hold = hold_stream()
    table.index_select(0, index)
    hold.release()
    for _ in range(2):
        with pytest.raises(RuntimeError, match="device-side assert"):
            torch.cuda.synchronize()


def test_the_error_of_a_deferred_kernel_is_raised_by_every_later_synchronization():
    call(index_out_of_range)


def launch_until_blocked():
    value, hold, launched = torch.zeros(1, device="cuda"), hold_stream(), []

    def launch():
        launched.extend(value.add_(1) for _ in range(2 * QUEUE))

    (thread := threading.Thread(target=launch)).start()
    until(lambda: len(launched) >= QUEUE - 1)
    thread.join(0.1)
    ahead = len(launched)
    hold.release()
    thread.join()
    return ahead, value.item()


def test_a_launch_blocks_while_the_queue_is_full():
    assert call(launch_until_blocked) == (QUEUE - 1, 2 * QUEUE)
