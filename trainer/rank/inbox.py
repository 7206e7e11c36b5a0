"""The messages that a rank gets during one plan. This module does not import torch."""

from __future__ import annotations

import threading
from collections.abc import Callable

from everstep.elastic.worker.link import Received


class Inbox:
    """Passes each message to all receivers, also to those that are created after it has come."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._messages: list[Received] = []
        self._receivers: list[Callable[[Received], None]] = []

    def put(self, message: Received) -> None:
        """Deliver a message. This runs in the connection's thread."""
        with self._changed:
            self._messages.append(message)
            for receive in self._receivers:
                receive(message)
            self._changed.notify_all()

    def deliver_to(self, receive: Callable[[Received], None]) -> None:
        """Call `receive` with the messages so far, and with all later ones."""
        with self._changed:
            for message in self._messages:
                receive(message)
            self._receivers.append(receive)

    def wait_for(self, is_wanted: Callable[[Received], bool]) -> None:
        """Wait until a wanted message has been delivered."""
        with self._changed:
            self._changed.wait_for(lambda: any(map(is_wanted, self._messages)))

    def close(self) -> None:
        """Forget the receivers."""
        with self._changed:
            self._receivers.clear()
