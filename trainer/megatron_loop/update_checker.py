"""The process in which a worker has an update checked, while its rank trains."""

from __future__ import annotations

import math
import signal
from collections.abc import Collection
from multiprocessing.connection import Connection
from pkgutil import resolve_name
from typing import Final

from everstep.elastic.protocol.updates import CheckUpdate, UpdateChecked
from everstep.health.formatting import duration
from everstep.trainer.config.run import RunConfig
from everstep.trainer.megatron_loop.children import Child

CHECK: Final = "everstep.trainer.inspection.update:check_update"
"""Only the child imports it, with the launcher's code that it needs."""


class UpdateChecker:
    """Checks an `order` for at most so many `seconds`, in a `child` that closes `others`. Its
    connection becomes readable when there is a `result`."""

    def __init__(
        self, config: RunConfig, order: CheckUpdate, seconds: float, others: Collection[Connection]
    ) -> None:
        def main(connection: Connection) -> None:
            signal.signal(signal.SIGALRM, signal.SIG_DFL)
            signal.alarm(math.ceil(seconds))
            connection.send(resolve_name(CHECK)(config, order))

        self._id, self._seconds = order.request.id, seconds
        self.child = Child(main, others)

    def result(self) -> UpdateChecked:
        """What the check has found. The child is gone afterwards."""
        try:
            checked: UpdateChecked = self.child.connection.recv()
        except EOFError:
            code = self.child.join()
            problem = f"its check ended with code {code}; see the worker's log"
            if code == -signal.SIGALRM:
                problem = f"the script did not call pretrain within {duration(self._seconds)}"
            return UpdateChecked(self._id, problem=problem)
        self.end()
        return checked

    def end(self) -> None:
        """End the child."""
        self.child.kill()
        self.child.join()
