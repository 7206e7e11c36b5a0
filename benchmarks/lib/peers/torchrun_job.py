"""A typical rank under torchrun, which restarts it after every failure."""

from __future__ import annotations

import torch.distributed as dist

from benchmarks.lib.peers.training import begin, train


def main() -> None:
    """Train to the end."""
    job = begin()
    dist.init_process_group("gloo", timeout=job.timeout)
    train(job, after_step=lambda: None)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
