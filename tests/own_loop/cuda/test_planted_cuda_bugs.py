"""Bugs that change nothing on a CPU are planted in the product. The emulator must catch each."""

from functools import partial

import pytest
import torch

from everstep.ntp.uneven.sync import grad_sync
from everstep.trainer.emulator.environment import EmulatorReported
from everstep.trainer.own_loop.worker.runtime import Worker
from tests.own_loop.cuda.jobs import run_on_gpus
from tests.support.launcher import shape

pytestmark = pytest.mark.chaos


def run_with(folder, *patches):
    settings = (*shape(replicas=2), "train.steps=2")
    return run_on_gpus(folder, settings, [], patches=patches)


def never_wait_for_the_gradient_stream():
    grad_sync.GradientSync._end = lambda self: setattr(self, "_step", None)


def test_a_missing_stream_wait_is_caught(tmp_path, record_property):
    with pytest.raises(EmulatorReported, match=r"RACE: .* what NCCL's all_reduce writes"):
        run_with(tmp_path, never_wait_for_the_gradient_stream)
    record_property("planted bug", "a missing stream wait: the emulator reports a race")


def compare_plans_on_the_host():
    compare = Worker._compare_digests

    def on_the_host(self, plan):
        self._device = torch.device("cpu")
        compare(self, plan)

    Worker._compare_digests = on_the_host


def test_a_host_tensor_in_a_collective_is_caught(tmp_path, record_property):
    run = run_with(tmp_path, compare_plans_on_the_host)
    assert run.exit_code != 0 and "Tensors must be CUDA and dense" in run.output
    record_property("planted bug", "a host tensor in a collective: the emulated NCCL refuses it")


def scale_on_the_gradient_stream(*, records):
    """The product frees nothing that another stream uses, so it is given a tensor that it does."""
    wait = grad_sync.GradientSync._end

    def scaling(self):
        stream, gradients = self._stream, self._syncs[0].bucket.gradients
        factor = torch.ones((), device=gradients.device)
        stream.wait_stream(torch.cuda.current_stream())
        with torch.cuda.stream(stream):
            gradients.mul_(factor)
        if records:
            factor.record_stream(stream)
        del factor
        wait(self)

    grad_sync.GradientSync._end = scaling


def test_a_missing_record_stream_is_caught(tmp_path, record_property):
    sound = run_with(tmp_path / "sound", partial(scale_on_the_gradient_stream, records=True))
    assert sound.exit_code == 0, sound.output
    with pytest.raises(EmulatorReported, match=r"FREED: .* while mul_ may still use it"):
        run_with(tmp_path / "planted", partial(scale_on_the_gradient_stream, records=False))
    record_property("planted bug", "a missing record_stream: the emulator reports an early free")
