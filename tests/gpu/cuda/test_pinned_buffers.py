"""Snapshot buffers are pinned in pieces, and also work where they are not pinned."""

import ctypes
import io
import os
import time
from contextlib import redirect_stderr
from itertools import chain, pairwise

import pytest
import torch

from everstep.elastic.linux.system_calls import memfd_create
from everstep.trainer.features.snapshots.pinned_buffers import PIECE_BYTES, PinnedBuffers
from everstep.trainer.features.snapshots.shards.snapshot_layout import (
    Form,
    Region,
    in_segments,
    lay_out,
    view_of,
)
from tests.emulator.forking import call


def copy_with_a_driver_that_pins(pieces):
    runtime, sizes = torch.cuda.cudart(), []
    register = runtime.cudaHostRegister

    def limited(address, size, flags):
        sizes.append(size)
        return register(address, size, flags) if len(sizes) <= pieces else 2

    runtime.cudaHostRegister = limited
    state = [torch.arange(count, device="cuda") for count in (5, PIECE_BYTES // 8, 7)]
    entries, size = lay_out([Region("", "", Form("torch.int64", True), 0, it) for it in state])
    os.ftruncate(file := memfd_create("buffer"), size)
    buffers = PinnedBuffers()
    with redirect_stderr(io.StringIO()) as said:
        for _plan in range(2):
            whole = torch.frombuffer(buffers.assign(0, file), dtype=torch.uint8)
            buffers.resume_pinning()
            buffers.wait_for_pinning()
            buffers.plan_ends()
    assert sizes == [PIECE_BYTES, 128][: pieces + 1]
    assert said.getvalue().count("continue with pageable memory") == (pieces < 2)

    views = [view_of(entry, whole) for entry in entries]
    for target, source in zip(chain(*in_segments(views)), chain(*in_segments(state)), strict=True):
        start = target.data_ptr() - whole.data_ptr()
        assert start // PIECE_BYTES == (start + target.nbytes - 1) // PIECE_BYTES
        target.copy_(source, non_blocking=True)
    torch.cuda.synchronize()
    assert all(view.equal(it.cpu()) for view, it in zip(views, state, strict=True))
    buffers.release()
    assert all(runtime.cudaHostUnregister(whole.data_ptr() + it) for it in (0, PIECE_BYTES))


@pytest.mark.parametrize("pieces", [0, 1, 2])
def test_each_piece_is_pinned_once_and_a_refusal_only_warns(pieces):
    call(copy_with_a_driver_that_pins, pieces)


def pin_with_a_driver_that_touches_every_page():
    runtime, calls = torch.cuda.cudart(), []
    register = runtime.cudaHostRegister

    def timed(address, size, flags):
        began = time.monotonic()
        ctypes.memset(address, 0, size)
        calls.append((began, time.monotonic()))
        return register(address, size, flags)

    runtime.cudaHostRegister = timed
    os.ftruncate(file := memfd_create("buffer"), 3 * PIECE_BYTES)
    buffers = PinnedBuffers()
    buffers.assign(0, file)
    buffers.resume_pinning()
    buffers.wait_for_pinning()
    assert len(calls) == 3
    assert all(later - ended >= ended - began for (began, ended), (later, _) in pairwise(calls))


def test_pinning_leaves_the_driver_to_training_for_half_of_the_time():
    call(pin_with_a_driver_that_touches_every_page)
