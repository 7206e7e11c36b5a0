"""What the processes of bare_ranks.py do for a test. `name` is the description of a group."""

import ctypes
import gc

import torch
import torch.distributed as dist

from everstep.trainer.features.in_place.communicators import teardown
from tests.gpu.real_nccl.bare_ranks import GROUPS

PAIR = {"pair": [[0, 1]]}


def launch(name):
    tensor = torch.full([1], dist.get_rank() + 1, device="cpu" if name == "gloo" else "cuda")
    dist.all_reduce(tensor, group=GROUPS[name])
    return tensor


def launch_only(name):
    launch(name)


def sums(*names):
    return [launch(name).item() for name in names]


def sum_in_new_group():
    GROUPS["new"] = dist.new_group()
    sums("new")


def message(name, is_batched=False, waits=True):
    """The group's first rank sends 7 to its second."""
    rank = (group := GROUPS[name]).rank()
    tensor, peer = torch.full([1], 7 - rank, device="cuda"), dist.get_global_rank(group, 1 - rank)
    operation = dist.irecv if rank else dist.isend
    if is_batched:
        (work,) = dist.batch_isend_irecv([dist.P2POp(operation, tensor, peer, group)])
    else:
        work = operation(tensor, peer, group)
    work.wait()
    return tensor.item() if waits else None


def set_seconds(name, seconds):
    setattr(teardown, name, seconds)


def break_network():
    ctypes.CDLL(None).stub_network_error(None)


def forget_groups():
    GROUPS.clear()
    gc.collect()
