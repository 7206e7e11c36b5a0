"""Throttle reasons: the hardware readings that may explain why a GPU is slow. Pure.

None of these is a failure, as most GPUs reach their power cap. They are reported only for slow
GPUs.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable

from everstep.health.events import DeviceId
from everstep.health.signals import HardwareSignal, Reading

RISING = {
    "thermal_slowdown": "thermal throttling",
    "power_brake": "power brake throttling",
    "power_cap": "at its power cap",
    "pcie_replays": "PCIe replays",
    "nvlink_errors": "an NVLink has errors",
    "nic_errors": "a network port has errors",
}
BEYOND = {
    "temperature_margin": (5.0, 1e9, "{:.0f} degrees below its temperature limit"),
    "clock_share": (0.8, 1e9, "its clock is at {:.0%} of the maximum"),
    "pcie_lanes_lost": (0.0, 0.0, "{:.0f} PCIe lanes are missing"),
    "nvlink_down": (0.0, 0.0, "an NVLink is down"),
}
"""For each GPU metric, its usual minimum and maximum, and the text for a value outside them."""


class ThrottleReasons:
    """The throttle reasons in the latest readings of a node's devices."""

    def __init__(self) -> None:
        self._values: dict[tuple[DeviceId, str, str], float] = {}
        self._signs: defaultdict[DeviceId, dict[tuple[str, str], str]] = defaultdict(dict)

    def observe(self, signals: Iterable[HardwareSignal]) -> None:
        """Record the readings among `signals`."""
        for signal in signals:
            if not isinstance(signal, Reading) or signal.device is None:
                continue
            key = (signal.device, signal.name, signal.part)
            reason = ""
            if signal.name in RISING and signal.value > self._values.get(key, signal.value):
                reason = RISING[signal.name]
            elif signal.name in BEYOND:
                least, most, words = BEYOND[signal.name]
                reason = "" if least <= signal.value <= most else words.format(signal.value)
            self._values[key] = signal.value
            self._signs[signal.device][key[1:]] = reason

    def by_device(self) -> tuple[tuple[DeviceId, str], ...]:
        """Return the throttle reasons of each device that has any, as one string per device."""
        found = (
            (device, {*by_reading.values()} - {""}) for device, by_reading in self._signs.items()
        )
        return tuple((device, ", ".join(sorted(signs))) for device, signs in found if signs)
