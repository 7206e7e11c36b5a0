"""The disk of a simulated node, which the agent lists when it registers."""

import asyncio
from random import Random


class SimNodeDisk:
    """In place of `NodeDisk`. It is empty."""

    def __init__(self, host):
        self._node = host.node
        self._rng = Random(f"{host.world.clock.seed} disk {host.node}")

    async def serve(self, host):
        return str(self._node)

    async def list(self):
        await asyncio.sleep(0.1 * self._rng.random())
        return ()

    async def close(self):
        """It stays."""
