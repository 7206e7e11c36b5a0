"""A job on real hosts, each of which has its own mount of the folder `shared`.

Its working directory is local, so its ranks can show progress during an outage.
"""

import os

from tests.hosts.jobs import HostedJob
from tests.mounts.storage import SharedStorage, require_mounts


class MountedJob(HostedJob):
    """`kind` is for `SharedStorage`."""

    def __init__(self, folder, count, *settings, kind="nfs"):
        require_mounts()
        super().__init__(folder, count, *settings)
        storage = SharedStorage(self.shared, folder / "mounts", count, kind=kind, hosts=self.hosts)
        self.storage = self.enter_context(storage)

    def start(self, *nodes):
        self.environment |= self.storage.variables(os.environ | self.environment)
        super().start(*nodes)
        # A killed process may wait for a lock that another holds in a stalled call.
        self.callback(self.storage.heal)
