"""All data sets of a worker are read in one thread, with random generators seeded by sample."""

import random
import threading
from contextlib import contextmanager

import numpy as np
import pytest
import torch

from everstep.trainer.own_loop.data.read_ahead import DataThread, ReadAhead
from everstep.trainer.own_loop.script.samples import ScriptSamples
from everstep.trainer.script.tracebacks import users_traceback


class Noise:
    """Ten samples, each with a number from every global generator."""

    def __init__(self):
        self.reads, self.gate = [], threading.Event()
        self.gate.set()

    def __len__(self):
        return 10

    def __getitem__(self, number):
        self.gate.wait()
        self.reads.append((number, threading.get_ident()))
        return random.random(), np.random.rand(), torch.rand(()).item()


def samples_of(data, seed=1):
    return ScriptSamples(data, lambda step: 5 * step, seed)


def drawn(samples, step, index):
    return samples.read(step, [index])[index].value


def test_random_numbers_follow_from_seed_epoch_and_sample_alone():
    one, other = samples_of(Noise()), samples_of(Noise())
    assert drawn(one, 1, 3) == other.read(1, range(5))[3].value
    unlike = [
        drawn(one, 1, 3),
        drawn(one, 1, 4),
        drawn(one, 3, 3),
        drawn(samples_of(Noise(), 2), 1, 3),
    ]
    assert all(len(set(numbers)) == 4 for numbers in zip(*unlike, strict=True))


def test_the_rest_of_the_script_keeps_its_random_sequences():
    def sequence(between):
        random.seed(3), np.random.seed(3), torch.manual_seed(3)
        between()
        return Noise()[0]

    assert sequence(lambda: drawn(samples_of(Noise()), 0, 0)) == sequence(lambda: None)


def test_what_was_not_read_ahead_is_read_in_the_same_thread_and_once():
    data, thread = Noise(), DataThread()
    train, valid = (ReadAhead(samples_of(data), thread) for _ in range(2))
    data.reads.clear()
    train.expect([(1, (0,))])
    valid.read(0, [1])
    for _ in range(2):  # The step is taken again.
        train.read(0, [2])
        train.expect([(1, (0,))])
    train.read(1, [0])
    numbers, threads = zip(*data.reads, strict=True)
    assert numbers == (5, 1, 2)
    assert len(set(threads)) == 1 and threading.get_ident() not in threads


def test_a_stuck_data_set_is_waited_for_once_and_shown_where_it_stands():
    waits, data, has_begun = [], Noise(), threading.Event()

    @contextmanager
    def waiting():
        has_begun.wait()
        yield waits.append("waits")

    thread = DataThread(0.01, waiting)
    ahead = ReadAhead(samples_of(data), thread)
    gate = threading.Event()
    data.gate.wait = lambda: (has_begun.set(), gate.wait())
    for step in range(2):
        with pytest.raises(TimeoutError, match=r"raise health\.data_timeout_seconds") as raised:
            ahead.read(step, [0])
        assert "in __getitem__" in users_traceback(raised.value)
    assert len(waits) == 1 and thread.take_seconds() > 0 == thread.take_seconds()
    gate.set()
    thread.submit(int).result()
    assert ahead.read(1, [0])[0].number == 5


def test_a_short_outage_of_the_storage_is_waited_out(monkeypatch):
    samples, delays = samples_of(Noise()), []
    read = samples.read

    def flaky(*request):
        if len(delays) < 3:
            raise ConnectionError("the object store does not answer")
        return read(*request)

    samples.read = flaky
    with pytest.raises(ConnectionError):
        ReadAhead(samples, DataThread(), retry_seconds=0.0).read(0, [1])
    monkeypatch.setattr("everstep.trainer.own_loop.data.read_ahead.time.sleep", delays.append)
    assert ReadAhead(samples, DataThread(), retry_seconds=600.0).read(0, [1])[1].number == 1
    assert delays == [0.5, 1.0, 2.0]
