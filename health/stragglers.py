"""Which devices are slow: the seconds of their own work in, their slowness out.

Pure. Waits are not in these seconds, so what waits is never blamed. A device's *level* in a step is
the logarithm of its seconds over the median of its peers, which do the same work. So neither an
uneven shard or share makes a straggler, nor a step that is longer for all. No model of the work is
needed: it would be wrong by more than is looked for.

A level is held against the device's own past, its *offset*. With peers, that excuses only as much
as devices scatter, so one that was always slow is found too. A device without peers has only its
past, beside how the others changed, and learns that anew with each layout.

A change counts if the median of a window differs from what is believed by a tenth and by several
standard errors, or the *spread*: the level that a third of all devices have. A very large change
needs three steps in a row. A slow device is well again below `WELL`, so none flaps at the limit.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Hashable, Mapping
from dataclasses import dataclass, field
from itertools import pairwise
from math import exp, log, sqrt
from statistics import median

from everstep.health.events import DeviceId

SLOW, WELL, FAR = log(1.1), log(1.05), log(1.8)
QUICK, LEARNED, WINDOW, LONG = 3, 8, 16, 64
"""Steps."""
ERRORS, MOST_SPREAD = 4.0, log(1.5)
DRIFT = 0.001
"""By how much an offset follows the levels in a step."""


@dataclass(slots=True)
class _Device:
    """`recent` is a moving mean of how its levels differ from the `believed` one."""

    believed: float = 0.0
    has_peers: bool = True
    offset: float | None = None
    recent: float = 0.0
    levels: deque[float] = field(default_factory=lambda: deque(maxlen=LONG))


class Stragglers:
    """`slow` has how many times as long each slow device takes."""

    def __init__(self) -> None:
        self.slow: dict[DeviceId, float] = {}
        self._devices: dict[DeviceId, _Device] = {}
        self._scatters: deque[float] = deque(maxlen=LONG)
        self._spreads: deque[float] = deque(maxlen=WINDOW)
        self._first: dict[DeviceId, float] = {}

    def begin_layout(self) -> None:
        """All have other work from now on."""
        self._first = {}
        self._devices = {}

    def forget(self, device: DeviceId) -> None:
        """Take a device for well, until it shows otherwise."""
        self.slow.pop(device, None)
        self._devices.pop(device, None)

    def has_peers(self, device: DeviceId) -> bool:
        """Whether its slowness is measured, and not only carried over from another layout."""
        return device in self._devices and self._devices[device].has_peers

    def ranking(self) -> dict[DeviceId, float]:
        """The slowness of each device of late, be it significant or not."""
        return {device: exp(each.believed + each.recent) for device, each in self._devices.items()}

    def observe(
        self, seconds: Mapping[DeviceId, float], works: Mapping[DeviceId, Hashable]
    ) -> list[DeviceId]:
        """Take one step; devices with equal `works` are peers. Returns those whose slowness is
        another one now."""
        levels = self._levels(seconds, works)
        jumps = [abs(level - known.levels[-1]) for _, known, level in levels if known.levels]
        # For normal noise the median jump is 0.95 standard deviations; a change is only one jump.
        self._scatters += [1.05 * median(jumps)] if jumps else []
        scatter = median(self._scatters) if len(self._scatters) > 1 else 1.0
        well = sorted(level for _, each, level in levels if each.has_peers and not each.believed)
        self._spreads.append(well[len(well) * 2 // 3] if len(well) > 3 else 0.0)
        spread = min(MOST_SPREAD, median(self._spreads))
        changed = []
        for device, known, level in levels:
            known.levels.append(level)
            if (found := _judge(known, scatter, spread)) is not None:
                known.believed, known.recent = found, 0.0
                self.slow[device] = exp(found)
                if not found:
                    del self.slow[device]
                changed.append(device)
        if any(device not in self.slow for device in changed):
            # What those without peers are held against has changed.
            self._devices = {d: each for d, each in self._devices.items() if each.has_peers}
            self._first = {}
        return changed

    def _levels(
        self, seconds: Mapping[DeviceId, float], works: Mapping[DeviceId, Hashable]
    ) -> list[tuple[DeviceId, _Device, float]]:
        alike: defaultdict[Hashable, list[DeviceId]] = defaultdict(list)
        for device in seconds:
            alike[works[device]].append(device)
        grown = {d: own / self._first.setdefault(d, own) for d, own in seconds.items()}
        of_job = sorted(each for device, each in grown.items() if device not in self.slow)
        found = []
        for devices in alike.values():
            peers = sorted(seconds[device] for device in devices if device not in self.slow)
            for device in devices:
                is_among = device not in self.slow
                has_peers = len(peers) > is_among
                own, others = (seconds[device], peers) if has_peers else (grown[device], of_job)
                if len(others) <= is_among:
                    continue
                # The lower median of the others: half of them may be slow too.
                middle = (len(others) - is_among - 1) // 2
                usual = others[middle + (is_among and own <= others[middle])]
                known = self._devices.get(device)
                if known is None or known.has_peers != has_peers:
                    known = _Device(log(self.slow.get(device, 1.0)), has_peers)
                    self._devices[device] = known
                found.append((device, known, log(own / usual)))
        return found


def _judge(known: _Device, scatter: float, spread: float) -> float | None:
    """The level that is to be believed of a device from now on; None: the same as before."""
    levels, excused = known.levels, 2 * scatter
    if known.offset is None and len(levels) >= LEARNED:
        known.offset = median(levels) - known.believed
    if known.has_peers:
        offset = min(excused, max(0.0, excused if known.offset is None else known.offset))
    elif known.offset is None:
        return None
    else:
        offset = known.offset
    beside = levels[-1] - offset - known.believed
    known.recent += (beside - known.recent) / LEARNED
    if not known.believed:
        if known.offset is not None:
            known.offset += DRIFT if levels[-1] > known.offset else -DRIFT
        # Nearly all end here, in a job of tens of thousands.
        if known.recent < WELL:
            return None
    if len(levels) >= LEARNED:
        # Its own noise may be more than that of most.
        scatter = max(scatter, median(abs(a - b) for a, b in pairwise(levels)))
    for steps in (each for each in (QUICK, WINDOW, LONG) if each <= len(levels)):
        window = [level - offset - known.believed for level in levels][-steps:]
        error = max(spread, ERRORS * 1.25 * scatter / sqrt(steps))
        if steps == QUICK:
            differs = max(min(window), -max(window)) > max(FAR, error)
        else:
            is_well = known.believed > 0 and known.believed + median(window) < WELL
            differs = is_well or abs(median(window)) > SLOW + error
        # The older half of a window may be of the time before the change.
        newer = max(QUICK, steps // 2)
        found = known.believed + median(window[-newer:])
        if differs and (found >= SLOW or known.believed):
            known.levels = deque(list(levels)[-newer:], LONG)
            return found if found >= SLOW else 0.0
    return None
