"""The stub GPUs report what they promise to, and their faults reach torch."""

import ctypes
import os
import signal
import sys
from functools import partial
from pathlib import Path

import pytest
import torch
import torch.distributed as dist

from everstep.elastic.linux.system_calls import end_with
from everstep.trainer.tools.emulator import reports
from everstep.trainer.tools.emulator.build import CannotEmulate
from everstep.trainer.tools.emulator.environment import EmulatorReported
from tests.emulator.forking import call
from tests.stub_gpus import build
from tests.stub_gpus.faults import break_connections

POOLED_STREAMS = 32


def with_peer(folder, scenario):
    """Both ranks run `scenario(peer)`. Rank 0 gets the other's process id, and rank 1 gets 0."""
    os.environ.update(TORCH_NCCL_ASYNC_ERROR_HANDLING="0", STUB_REMOTE_ERRORS="1")
    parent, peer = os.getpid(), os.fork()
    if rank := int(not peer):
        end_with(parent)
    torch.cuda.set_device(rank)
    dist.init_process_group("nccl", f"file://{folder}/store", rank=rank, world_size=2)
    result = scenario(peer)
    while rank:
        signal.pause()
    return result


def ones(count=1):
    return torch.ones(count, device="cuda")


def used_group():
    group, value = dist.new_group(), ones()
    dist.all_reduce(value, group=group, async_op=True).wait()
    assert value.item() == 2
    return group


def launch_fails(group):
    try:
        dist.all_reduce(ones(), group=group, async_op=True)
    except RuntimeError as error:
        assert "remote process exited" in str(error)
        return True
    return False


def copy_on_every_stream():
    for _ in range(POOLED_STREAMS):
        with torch.cuda.stream(torch.cuda.Stream()):
            torch.empty(1, pin_memory=True).copy_(ones(), non_blocking=True)


def different_sizes(peer):
    dist.all_reduce(ones(1 if peer else 2))
    while not reports.read_reports(Path(os.environ[reports.VARIABLE])):
        os.sched_yield()


def unknown_function(_peer):
    assert ctypes.CDLL(None).cudaDeviceReset()


def two_groups_on_a_stream(_peer):
    used_group()
    for _ in range(POOLED_STREAMS - 1):
        torch.cuda.Stream()
    used_group()


def copy_on_a_groups_stream(_peer):
    used_group()
    copy_on_every_stream()


@pytest.mark.parametrize(
    ("scenario", "report"),
    [
        (different_sizes, "MISMATCH: .*all-reduce of 8 bytes"),
        (unknown_function, "MISSING: the stubs lack cudaDeviceReset"),
        (two_groups_on_a_stream, "SHARED_STREAM: another communicator"),
        (copy_on_a_groups_stream, "SHARED_STREAM: a copy to pinned memory"),
    ],
)
def test_silent_bugs_are_reported(tmp_path, scenario, report):
    with pytest.raises(EmulatorReported, match=report):
        call(with_peer, tmp_path, scenario, gpus=2)


def borrow_and_release_streams(_peer):
    groups = used_group(), used_group()
    with torch.cuda.stream(torch.cuda.Stream()):
        for group in groups:
            dist.all_reduce(ones(), group=group)
        ones().item()
    for group in groups:
        group.abort()
    copy_on_every_stream()


def test_a_callers_stream_and_an_aborted_groups_are_not_shared(tmp_path):
    call(with_peer, tmp_path, borrow_and_release_streams, gpus=2)


def count_broken(seed, peer):
    dist.all_reduce(ones())
    groups = dist.group.WORLD, used_group()
    if not peer:
        return None
    break_connections(os.getpid(), seed)
    return sum(map(launch_fails, groups))


@pytest.mark.parametrize(("seed", "broken"), [(1, 1), (None, 2)])
def test_broken_connections_fail_the_next_launch(tmp_path, seed, broken):
    assert call(with_peer, tmp_path, partial(count_broken, seed), gpus=2) == broken


def wait_for_a_zombie(peer):
    group = used_group()
    if peer:
        torch.cuda.synchronize()
        os.kill(peer, signal.SIGKILL)
        os.waitid(os.P_PID, peer, os.WEXITED | os.WNOWAIT)
        # The first kernel finds the peer dead.
        assert launch_fails(group) or launch_fails(group)


def test_a_zombie_peer_is_a_remote_error(tmp_path):
    call(with_peer, tmp_path, wait_for_a_zombie, gpus=2)


def abort_an_unanswered_collective(peer):
    group = used_group()
    if peer:
        dist.all_reduce(ones(), group=group)
        assert not torch.cuda.current_stream().query()
        group.abort()
        torch.cuda.synchronize()


def test_the_kernel_finds_nccls_abort_flag(tmp_path):
    call(with_peer, tmp_path, abort_an_unanswered_collective, gpus=2)


def test_unsupported_setups_are_explained():
    with pytest.raises(CannotEmulate, match=r"do not know NCCL 2\.99.*ABORT_FLAG_OFFSETS"):
        build.check_support("2.99", "x86_64")
    with pytest.raises(CannotEmulate, match="this machine is aarch64"):
        build.check_support("2.30", "aarch64")
    with pytest.raises(CannotEmulate, match="symbol table"):
        build.runtime_symbols(sys.executable)
