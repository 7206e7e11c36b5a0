"""A rank's profiler with torch's real profiler, the script's own profilers and failing disks."""

import queue
from types import SimpleNamespace

import pytest
import torch

from everstep.elastic.protocol.profiles import ProfileRequested
from everstep.trainer.features.metrics.gpu_usage.profiler import Profiler
from tests.support.traces import operators_by_step


class Rank:
    def __init__(self, logs):
        self.logs, self.notes = logs, queue.SimpleQueue()
        self.link = SimpleNamespace(send=self.notes.put)
        spec = SimpleNamespace(member="node0/0#1", error_file=logs / "error")
        self.profiler = Profiler(spec, self.link)

    def ask(self, id=1, generation=1):
        self.link.on_profile(ProfileRequested(id, generation, (0,), 2, 2))

    def train(self, steps, generation=1, before_step=lambda: None):
        for step in steps:
            before_step()
            self.profiler.step_begins(
                step, SimpleNamespace(generation=generation, placement=[0]), 0
            )
            torch.ones(2, 2) @ torch.ones(2, 2)

    def outcome(self):
        while (note := self.notes.get(timeout=60)).state not in ("written", "failed"):
            pass
        return note


@pytest.fixture
def rank(tmp_path):
    yield Rank(tmp_path / "logs")
    assert not torch.autograd._profiler_enabled()


def test_a_second_request_is_refused_and_a_repeated_one_ignored(rank):
    for id in (1, 1, 2):
        rank.ask(id)
    rank.train(range(6))
    refused, written = rank.outcome(), rank.outcome()
    assert (refused.id, refused.state) == (2, "failed")
    steps = operators_by_step(written.path)
    assert {step: names.count("aten::mm") for step, names in steps.items()} == {2: 1, 3: 1}


def test_a_new_generation_drops_the_trace_and_the_next_profile_works(rank):
    rank.ask()
    rank.train(range(3))
    rank.ask(2, generation=2)
    rank.train(range(3, 7), generation=2)
    assert rank.outcome().state == "failed"
    assert [*operators_by_step(rank.outcome().path)] == [3, 4]


@pytest.mark.parametrize("wait", [1, 2, 3, 4])
def test_the_profiler_of_the_script_keeps_its_trace(rank, wait):
    """As Megatron's --profile: it records, warms up, or begins while everstep's does."""
    found = []
    schedule = torch.profiler.schedule(wait=wait, warmup=1, active=2, repeat=1)
    with torch.profiler.profile(
        schedule=schedule, on_trace_ready=lambda own: found.extend(e.name for e in own.events())
    ) as own:
        rank.ask()
        rank.train(range(9), before_step=own.step)
    assert "its own profiler" in rank.outcome().problem
    assert found.count("aten::mm") == 2


def test_training_continues_if_the_trace_cannot_be_written(rank):
    rank.logs.write_text("no folder")
    rank.ask()
    rank.train(range(6))
    assert "cannot be written" in rank.outcome().problem
