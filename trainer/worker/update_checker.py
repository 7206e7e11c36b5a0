"""The child process in which a worker validates an `everstep update` while its rank trains."""

from __future__ import annotations

import signal
from collections.abc import Collection
from multiprocessing.connection import Connection
from pkgutil import resolve_name
from typing import Final

from everstep.elastic.linux.stacks import die_after
from everstep.elastic.protocol.updates import CheckUpdate, UpdateChecked
from everstep.health.formatting import duration
from everstep.trainer.base.children import Child
from everstep.trainer.config.run import RunConfig

CHECK: Final = "everstep.trainer.inspection.update:check_update"
"""The function that checks an `everstep update`. Only the child process imports this function and
the launcher code that it needs."""


class UpdateChecker:
    """Validates an `everstep update` request in a child process, with a timeout of `seconds`.

    `order` contains the request. `others` are inherited connections that the child must close.
    `child.connection` becomes readable when `result` can be called.
    """

    def __init__(
        self, config: RunConfig, order: CheckUpdate, seconds: float, others: Collection[Connection]
    ) -> None:
        def main(connection: Connection) -> None:
            die_after(seconds)
            connection.send(resolve_name(CHECK)(config, order))

        self._id = order.request.id
        self._seconds = seconds
        self.child = Child(main, others)

    def result(self) -> UpdateChecked:
        """Return the result of validating the `everstep update`, and end the child process."""
        try:
            checked: UpdateChecked = self.child.connection.recv()
        except EOFError:
            code = self.child.join()
            problem = f"the check of the update exited with code {code}; see the worker's log"
            if code == -signal.SIGALRM:
                problem = f"the script did not call pretrain within {duration(self._seconds)}"
            return UpdateChecked(self._id, problem=problem)
        self.end()
        return checked

    def end(self) -> None:
        """End the child process that validates the `everstep update`."""
        self.child.kill()
        self.child.join()
