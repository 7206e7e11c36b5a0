"""Measures how long a small request, like a lease renewal, waits on a link that snapshots fill.

    python -m benchmarks.snapshot_network

Eight ranks send a snapshot between two network namespaces, with and without everstep's limit on the
bytes under way. This needs iproute2, and root or `unshare --map-root-user`.
"""

from __future__ import annotations

import argparse
import time
from concurrent.futures import wait
from contextlib import ExitStack, closing
from statistics import median
from unittest.mock import patch

from benchmarks.lib.linked_nodes import TOKEN, LinkedNodes
from everstep.elastic.snapshots.channel import Addresses, Channel, Probe
from everstep.elastic.snapshots.client import copy_rate_of

RANKS, SECONDS, MAX_SHARD_BYTES = 8, 15, 48 << 20


def measure(megabits: int) -> str:
    """Describe the snapshot's rate and the round trips on a link of this speed."""
    size = min(megabits * 125_000 * SECONDS // RANKS, MAX_SHARD_BYTES) or MAX_SHARD_BYTES
    with ExitStack() as stack:
        nodes = LinkedNodes(stack, eth0=megabits)
        nodes.start()
        channel = nodes.on(0, lambda: Channel.connect(nodes.servers[1], TOKEN, 60))
        stack.enter_context(closing(channel))
        sending, waits = nodes.threads[0].submit(nodes.snapshot, bytes(size), RANKS), []
        while wait([sending], 0.02).not_done:
            began = time.monotonic()
            channel.send(Probe(0))
            channel.answer(Addresses)
            waits.append(1e3 * (time.monotonic() - began))
        sending.result()
        rate = nodes.on(0, lambda: copy_rate_of(nodes.servers[0], TOKEN))
    waited = f"median wait {median(waits):,.0f} ms, longest {max(waits):,.0f} ms"
    return f"{rate.size * 8e-6 / rate.seconds:,.0f} Mbit/s, {waited}"


def main() -> None:
    """Print both measurements for each speed."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "megabits", type=int, nargs="*", default=[20, 100, 1000, 0], help="0: no limit"
    )
    for megabits in parser.parse_args().megabits:
        print(f"Link of {megabits or 'unlimited'} Mbit/s\n  everstep:  {measure(megabits)}")
        with patch("everstep.elastic.snapshots.send_window._limits", return_value=None):
            print(f"  plain TCP: {measure(megabits)}")


if __name__ == "__main__":
    main()
