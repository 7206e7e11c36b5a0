"""The probe for a user's health check, which is any callable that says if the node is healthy.

The node is healthy if the callable returns a true value or None. It is unhealthy if the callable
returns a false value or an exception object, as the checks of nvidia-resiliency-ext do. A class is
instantiated first.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from importlib import import_module

from everstep.health.hardware_probe import HardwareProbe
from everstep.health.rules import Section
from everstep.health.signals import HardwareSignal, Message


class UserCheck(HardwareProbe):
    """The probe that runs the check named by `reference`, as ``package.module:callable``."""

    def __init__(self, reference: str, seconds: float) -> None:
        self.name = reference
        self.seconds = seconds
        self._check: Callable[[], object] | None = None

    def read(self, now: float) -> Iterator[HardwareSignal]:
        """Run the check, and yield a message if the node is unhealthy."""
        if self._check is None:
            self._check = load_check(self.name)
        answer = self._check()
        is_healthy = answer is None or (bool(answer) and not isinstance(answer, Exception))
        if not is_healthy:
            text = f"{self.name}: {answer}"
            yield Message(Section.CONDITION, "check_failed", None, self.name, text, self.name)


def load_check(reference: str) -> Callable[[], object]:
    """Import and return the check that `reference` names.

    Raises ImportError if the module is missing, and ValueError if the check is not callable.
    """
    module, _, name = reference.partition(":")
    found = getattr(import_module(module), name, None) if name else None
    if isinstance(found, type):
        found = found()
    if not callable(found):
        raise ValueError(f"{reference} is not callable. Use the form package.module:callable.")
    return found  # type: ignore[no-any-return]
