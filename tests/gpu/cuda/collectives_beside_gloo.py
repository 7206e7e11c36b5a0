"""Run under torchrun: each collective of the emulated NCCL must give what gloo gives on the CPU."""

import os

import torch
import torch.distributed as dist

RANK, SIZE = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])


def results(device, group):
    """Whole numbers are summed exactly, in whatever order."""

    def own(*sizes):
        generator = torch.Generator().manual_seed(RANK)
        return torch.randint(100, sizes, generator=generator).float().to(device)

    for op in dist.ReduceOp.SUM, dist.ReduceOp.MAX, dist.ReduceOp.MIN:
        # The large one does not fit into a socket's buffer.
        for count in 1, 7, 300_000:
            dist.all_reduce(values := own(count), op, group)
            yield values
    dist.broadcast(values := own(5), 1, group, async_op=True).wait()
    yield values
    dist.reduce(values := own(5), 2, group=group)
    yield values * (RANK == 2)
    dist.all_gather(parts := [own(2) for _ in range(SIZE)], own(2), group)
    yield from parts
    dist.all_gather_into_tensor(values := own(2 * SIZE), own(2), group)
    yield values
    dist.reduce_scatter_tensor(values := own(2), own(2 * SIZE), group=group)
    yield values
    given = own(sum(range(SIZE)), 2)
    dist.all_to_all_single(
        values := own(RANK * SIZE, 2), given, [RANK] * SIZE, [*range(SIZE)], group
    )
    yield values
    dist.gather(own(2), parts := [own(2) for _ in range(SIZE)] if RANK == 1 else None, 1, group)
    yield from parts or ()
    dist.scatter(values := own(2), list(own(SIZE, 2)) if RANK == 1 else None, 1, group)
    yield values
    ring = [
        dist.P2POp(dist.isend, own(4), (RANK + 1) % SIZE, group),
        dist.P2POp(dist.irecv, values := own(4), (RANK - 1) % SIZE, group),
    ]
    for work in dist.batch_isend_irecv(ring):
        work.wait()
    yield values
    if RANK:
        (dist.send if RANK == 1 else dist.recv)(values := own(3), 3 - RANK, group)
        yield values
    dist.barrier(group)


torch.cuda.set_device(RANK)
dist.init_process_group("nccl")
wanted = list(results("cpu", dist.new_group(backend="gloo")))
for ours, theirs in zip(list(results("cuda", None)), wanted, strict=True):
    assert ours.is_cuda and torch.equal(ours.cpu(), theirs), (ours, theirs)
print(f"rank {RANK} has the results of gloo")
dist.destroy_process_group()
