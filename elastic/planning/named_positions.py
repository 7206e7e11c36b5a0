"""The positions that a user's names of GPUs refer to. Pure."""

from __future__ import annotations

import re
from collections.abc import Sequence

from everstep.elastic.planning.shape.job_shape import JobShape, preferred_devices
from everstep.health.events import DeviceId
from everstep.ntp.layout.coordinate import Coordinate


def failed_coordinates(
    names: Sequence[str], shape: JobShape, devices: Sequence[DeviceId]
) -> tuple[Coordinate, ...]:
    """Return the sorted positions (replica, pipeline stage, TP slot) that `names` refer to.

    A name is either REPLICA.SLOT, which means that slot in all stages, or a device such as node0/3.
    Raises ValueError for a malformed name and for a position that does not exist.
    """
    preferred = {device: place for place, device in preferred_devices(shape, devices).items()}
    found: set[Coordinate] = set()
    for name in names:
        if match := re.fullmatch(r"(\d+)\.(\d+)", name):
            replica, slot = int(match[1]), int(match[2])
            places = {p for p in preferred.values() if (p.replica, p.slot) == (replica, slot)}
            if not places:
                raise ValueError(
                    f"{name}: There is no such slot. The replicas are 0..{shape.replicas - 1}, and "
                    f"each has the slots (TP ranks) 0..{shape.tensor - 1}."
                )
            found |= places
        elif match := re.fullmatch(r"node(\d+)/(\d+)", name):
            device = DeviceId(int(match[1]), int(match[2]))
            if device not in preferred:
                what = "is a spare, which has no rank" if device in devices else "does not exist"
                raise ValueError(
                    f"{name}: This device {what}. The job's ranks are on {next(iter(preferred))} "
                    f"to {list(preferred)[-1]}."
                )
            found.add(preferred[device])
        else:
            raise ValueError(
                f"{name}: Write the failure as REPLICA.SLOT, such as 1.2, or as a device, such as "
                "node0/3."
            )
    return tuple(sorted(found))
