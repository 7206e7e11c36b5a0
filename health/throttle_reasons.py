"""Why a device may be slow, as far as the readings of its hardware say. Pure.

None of this is a failure: most GPUs reach their power cap. It is told of devices that are slow.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable

from everstep.health.events import DeviceId
from everstep.health.signals import HardwareSignal, Reading

RISING = {
    "thermal_slowdown": "slowed down by heat",
    "power_brake": "slowed down by its power supply",
    "power_cap": "at its power cap",
    "pcie_replays": "transfers on PCIe are repeated",
    "nvlink_errors": "an NVLink has errors",
    "nic_errors": "a network port has errors",
}
BEYOND = {
    "temperature_margin": (5.0, 1e9, "{:.0f} degrees are left to its limit"),
    "clock_share": (0.8, 1e9, "its clock is at {:.0%}"),
    "pcie_lanes_lost": (0.0, 0.0, "{:.0f} PCIe lanes are missing"),
    "nvlink_down": (0.0, 0.0, "an NVLink is down"),
}
"""The least and the most that is usual."""


class ThrottleReasons:
    """What the newest readings of a node's devices say."""

    def __init__(self) -> None:
        self._values: dict[tuple[DeviceId, str, str], float] = {}
        self._signs: defaultdict[DeviceId, dict[tuple[str, str], str]] = defaultdict(dict)

    def observe(self, signals: Iterable[HardwareSignal]) -> None:
        """Take note of the readings among these."""
        for each in signals:
            if not isinstance(each, Reading) or each.device is None:
                continue
            key, sign = (each.device, each.name, each.part), ""
            if each.name in RISING and each.value > self._values.get(key, each.value):
                sign = RISING[each.name]
            elif each.name in BEYOND:
                least, most, words = BEYOND[each.name]
                sign = "" if least <= each.value <= most else words.format(each.value)
            self._values[key], self._signs[each.device][key[1:]] = each.value, sign

    def by_device(self) -> tuple[tuple[DeviceId, str], ...]:
        """The signs of the devices that have any."""
        found = ((device, {*each.values()} - {""}) for device, each in self._signs.items())
        return tuple((device, ", ".join(sorted(signs))) for device, signs in found if signs)
