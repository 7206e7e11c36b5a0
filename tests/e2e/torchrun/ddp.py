"""A script that does not use everstep. It prints its rank, and runs until a file exists."""

import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
print(f"rank {dist.get_rank()} of {dist.get_world_size()}", flush=True)
while not model.module.weight.grad:
    time.sleep(0.1)
    model(torch.tensor([float(Path(sys.argv[1]).exists())])).backward()
dist.destroy_process_group()
