"""Starts the nodes of a job with their imports done, which saves most of a small job's time."""

import os
from contextlib import ExitStack
from functools import partial

from everstep.trainer.tools.emulator.build import cache as emulator_cache
from tests.emulator import tcp_nccl
from tests.hosts.hosts import Hosts, can_boot
from tests.support.launcher import launch_forked


class ForkedNodes(ExitStack):
    """`count` nodes that share `folder`. Each has a host, but without root they share loopback."""

    def __init__(self, count, folder):
        super().__init__()
        self.master = "127.0.0.1"
        self._folder = folder
        self._hosts = None
        if can_boot():
            self.master = "n0"
            self._hosts = self.enter_context(Hosts(count, folder, programs=[emulator_cache()]))
            self._variables = tcp_nccl.variables(folder / "nccl")

    def launch(self, node, arguments, patches=()):
        """Run `everstep ARGUMENTS` in the folder, with its output in the file nodeN.out."""
        patches = partial(os.chdir, self._folder), *patches
        if self._hosts is not None:
            patches += (
                partial(tcp_nccl.install_with, self._variables),
                self._hosts.for_next_fork(node),
            )
        log = self._folder / f"node{node}.out"
        return self.enter_context(launch_forked(arguments, log, patches))
