"""Measure the cost of coordinating a large job, in normal operation and after failures.

    python -m benchmarks.scale [--nodes 2048]

The job runs on loopback, with the real leader, etcd and votes, and with synthetic nodes
(`benchmarks.lib.loopback`). `benchmarks.cost_of_loss` times the planner for still larger jobs.
"""

from __future__ import annotations

import argparse

from benchmarks.lib.common import run_main
from benchmarks.lib.loopback.job import MAX_NODES, measure
from everstep.elastic.launch.serve import collect_garbage_rarely


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description="Measure the cost of coordinating a large job.")
    parser.add_argument("--nodes", type=int, default=MAX_NODES)
    options = parser.parse_args()
    collect_garbage_rarely()
    measure(options.nodes)


if __name__ == "__main__":
    run_main(main)
