"""Probes of NVIDIA devices through NVML: their readings, and the errors that the driver reports.

`NvmlReadings` reads one device after the other, so that a node with eight of them has no moment in
which all are read; what changes slowly is read every few times only. Most comes from one call, in
which each field has a return code of its own: one that this device or driver does not have is left
out, and the others still count. `NvmlEvents` asks for XIDs, double-bit errors and changes of the
recovery action, which the driver keeps until then.

Three things are told apart: the driver has lost a device, it does not list a device any more, and
it is gone itself. The package nvidia-ml-py is imported here only; its classes are untyped.

DCGM would need a service on every node. nvidia-resiliency-ext's check reads the recovery action
alone, says "well" without a driver, and names a node, not a device.
"""

from __future__ import annotations

import warnings
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import suppress
from ctypes import byref, c_void_p, cast
from typing import Any

from everstep.health.events import DeviceId
from everstep.health.kernel_lines import RECOVERY_ACTION_CHANGED, pci_address
from everstep.health.probes.base import ProbeAbsent
from everstep.health.probes.device_names import Accelerator, DeviceNames
from everstep.health.rules import Section
from everstep.health.signals import HardwareSignal, Message, Reading

SOURCE = "NVML"
EVENT_SECONDS = 0.15
NANOSECONDS = 1e-9
FIELDS = {
    "uncorrectable_ecc": ("NVML_FI_DEV_ECC_DBE_VOL_TOTAL", 1.0),
    "remap_pending": ("NVML_FI_DEV_REMAPPED_PENDING", 1.0),
    "remap_failure": ("NVML_FI_DEV_REMAPPED_FAILURE", 1.0),
    "retired_pending": ("NVML_FI_DEV_RETIRED_PENDING", 1.0),
    "pcie_replays": ("NVML_FI_DEV_PCIE_REPLAY_COUNTER", 1.0),
    "power_brake": ("NVML_FI_DEV_CLOCKS_EVENT_REASON_HW_POWER_BRAKE_SLOWDOWN", NANOSECONDS),
    "power_cap": ("NVML_FI_DEV_PERF_POLICY_POWER", NANOSECONDS),
}
"""Readings with their field, and what one unit of that is."""
SM_CLOCK = 1
THERMAL = (
    "NVML_FI_DEV_CLOCKS_EVENT_REASON_SW_THERM_SLOWDOWN",
    "NVML_FI_DEV_CLOCKS_EVENT_REASON_HW_THERM_SLOWDOWN",
)
LINK_ERRORS = (
    "NVML_FI_DEV_NVLINK_ERROR_DL_REPLAY",
    "NVML_FI_DEV_NVLINK_ERROR_DL_RECOVERY",
    "NVML_FI_DEV_NVLINK_ERROR_DL_CRC",
    # From Blackwell on, a device has these instead.
    "NVML_FI_DEV_NVLINK_COUNT_RCV_ERRORS",
    "NVML_FI_DEV_NVLINK_COUNT_LOCAL_LINK_INTEGRITY_ERRORS",
    "NVML_FI_DEV_NVLINK_COUNT_LINK_RECOVERY_EVENTS",
)
SLOW_EVERY = 6
"""Readings of a device after which also that is read which changes slowly."""
MOST_LINKS = 36
LINK_DOWN = 0
"""NVML_NVLINK_STATE_INACTIVE."""
RESET = 1
"""NVML_GPU_RECOVERY_ACTION_GPU_RESET."""
UNHEALTHY = 2
"""NVML_GPU_FABRIC_HEALTH_SUMMARY_UNHEALTHY."""


class Nvml:
    """A session with the driver, shared by the probes of one thread.

    `handles` are those of all accelerators that answer, by PCI address. `missing` are calls that
    this driver does not have.
    """

    def __init__(self, names: DeviceNames) -> None:
        self.names = names
        self._nvml: Any = None
        self.handles: dict[str, Any] = {}
        self.missing: set[str] = set()

    @property
    def is_open(self) -> bool:
        """Whether the driver has answered, and the session was not ended."""
        return self._nvml is not None

    @property
    def api(self) -> Any:
        """The package, in a session. Raises ProbeAbsent without it or without a driver."""
        if self._nvml is not None:
            return self._nvml
        # The older package of that name warns of itself wherever it is installed, used or not.
        warnings.filterwarnings("ignore", "The pynvml package is deprecated", FutureWarning)
        try:
            import pynvml
        except ImportError:
            raise ProbeAbsent("nvidia-ml-py is not installed (everstep[nvidia])") from None
        try:
            pynvml.nvmlInit()
        except pynvml.NVMLError as error:
            raise ProbeAbsent(f"no NVIDIA driver answers: {error}") from None
        found = {}
        for index in range(pynvml.nvmlDeviceGetCount()):
            # One that is lost already has no worker either.
            with suppress(pynvml.NVMLError):
                handle = pynvml.nvmlDeviceGetHandleByIndex(index)
                pci = pci_address(_text(pynvml.nvmlDeviceGetPciInfo(handle).busId))
                if pci is not None:
                    found[Accelerator(pci, _text(pynvml.nvmlDeviceGetUUID(handle)))] = handle
        if not found:
            pynvml.nvmlShutdown()
            raise ProbeAbsent("the NVIDIA driver lists no device")
        self.names.learn(found)
        self.handles = {each.pci: handle for each, handle in found.items()}
        self._nvml = pynvml
        return pynvml

    @property
    def devices(self) -> dict[DeviceId, Any]:
        """The handle of each device of the job that has one."""
        known = self.names.known
        return {device: self.handles[pci] for device, pci in known.items() if pci in self.handles}

    def device_of(self, handle: Any) -> DeviceId | None:
        """The device that an event is about. Does not ask the driver, which may have lost it."""
        place = _address(handle)
        return next((each for each, its in self.devices.items() if _address(its) == place), None)

    def optional(self, name: str, *arguments: Any) -> Any:
        """What a call returns; None if this device or driver does not have it."""
        api = self.api
        absent = (
            api.NVML_ERROR_NOT_SUPPORTED,
            api.NVML_ERROR_FUNCTION_NOT_FOUND,
            api.NVML_ERROR_INVALID_ARGUMENT,
            # A structure that is newer than the driver.
            getattr(api, "NVML_ERROR_ARGUMENT_VERSION_MISMATCH", 25),
        )
        try:
            if hasattr(api, name):
                return getattr(api, name)(*arguments)
        except api.NVMLError as error:
            if error.value not in absent:
                raise
        self.missing.add(name)
        return None

    def close(self) -> None:
        """End the session."""
        if self._nvml is not None:
            nvml, self._nvml = self._nvml, None
            nvml.nvmlShutdown()


class NvmlReadings:
    """Reads each device every `seconds_a_device`."""

    name = "NVML readings"

    def __init__(self, session: Nvml, seconds_a_device: float) -> None:
        self._session = session
        self._seconds = seconds_a_device
        self._next = 0
        self._times: Counter[DeviceId] = Counter()
        self._actions: dict[DeviceId, int] = {}
        self._links_up: dict[DeviceId, set[int]] = {}
        self._lost: set[DeviceId] = set()

    @property
    def seconds(self) -> float:
        """Between two readings, each of one device."""
        return self._seconds / max(1, len(self._session.devices))

    def fileno(self) -> int | None:
        """None, as it is polled."""
        return None

    def read(self, now: float) -> Iterator[HardwareSignal]:
        """What the next device says of itself."""
        api = self._session.api
        try:
            if api.nvmlDeviceGetCount() < len(self._session.handles) - len(self._lost):
                yield from self._find_missing()
        except api.NVMLError as error:
            yield Message(Section.CONDITION, "driver_gone", None, SOURCE, str(error))
            return
        handles = self._session.devices
        devices = sorted(handles.keys() - self._lost)
        if not devices:
            return
        device = devices[self._next % len(devices)]
        self._next += 1
        try:
            yield from self._read_device(device, handles[device])
        except api.NVMLError as error:
            if error.value == getattr(api, "NVML_ERROR_RESET_REQUIRED", None):
                yield from self._say_action(device, RESET)
                return
            code = "device_unreadable"
            if error.value == api.NVML_ERROR_GPU_IS_LOST:
                self._lost.add(device)
                code = "device_lost"
            yield Message(Section.CONDITION, code, device, SOURCE, str(error))

    def silent(self) -> Iterable[HardwareSignal]:
        """A driver that does not answer."""
        return (Message(Section.CONDITION, "nvml_silent", None, SOURCE),)

    def close(self) -> None:
        """End the session."""
        self._session.close()

    def _find_missing(self) -> Iterator[HardwareSignal]:
        api = self._session.api
        for device, handle in self._session.devices.items():
            if device in self._lost:
                continue
            try:
                api.nvmlDeviceGetUUID(handle)
            except api.NVMLError as error:
                self._lost.add(device)
                yield Message(Section.CONDITION, "device_missing", device, SOURCE, str(error))

    def _say_action(self, device: DeviceId, action: int) -> Iterator[HardwareSignal]:
        """What the driver asks for, once on change."""
        if action != self._actions.get(device, 0):
            self._actions[device] = action
            yield Message(Section.RECOVERY_ACTION, action, device, SOURCE)

    def _read_device(self, device: DeviceId, handle: Any) -> Iterator[HardwareSignal]:
        api, session = self._session.api, self._session
        links = self._links_up.get(device, range(MOST_LINKS))
        wanted: list[tuple[str, int]] = [(name, 0) for name, _ in FIELDS.values()]
        wanted += [(name, 0) for name in ("NVML_FI_DEV_GET_GPU_RECOVERY_ACTION", *THERMAL)]
        is_whole = self._times[device] % SLOW_EVERY == 0
        self._times[device] += 1
        names = ("NVML_FI_DEV_NVLINK_GET_STATE", *(LINK_ERRORS if is_whole else ()))
        wanted += [(name, link) for link in links for name in names]
        asked = [each for each in wanted if hasattr(api, each[0])]
        answers = api.nvmlDeviceGetFieldValues(
            handle, [(getattr(api, name), scope) for name, scope in asked]
        )
        values = {
            each: _value(api, answer)
            for each, answer in zip(asked, answers, strict=True)
            if answer.nvmlReturn == api.NVML_SUCCESS
        }

        action = values.get(("NVML_FI_DEV_GET_GPU_RECOVERY_ACTION", 0))
        if action is not None:
            yield from self._say_action(device, int(action))
        for reading, (field, unit) in FIELDS.items():
            if (value := values.get((field, 0))) is not None:
                yield Reading(reading, device, value * unit)
        thermal = [values[name, 0] for name in THERMAL if (name, 0) in values]
        if thermal:
            yield Reading("thermal_slowdown", device, max(thermal) * NANOSECONDS)
        yield from self._read_links(device, values)

        margin = session.optional("nvmlDeviceGetMarginTemperature", handle)
        if margin is not None:
            yield Reading("temperature_margin", device, float(margin))
        if is_whole:
            yield from self._read_slow(device, handle)

    def _read_slow(self, device: DeviceId, handle: Any) -> Iterator[HardwareSignal]:
        """What changes slowly, if at all."""
        api, session = self._session.api, self._session
        flag = session.optional("nvmlDeviceGetUnrepairableMemoryFlag_v1", handle)
        if flag is not None:
            yield Reading("unrepairable_memory", device, float(flag))
        names = "nvmlDeviceGetClockInfo", "nvmlDeviceGetMaxClockInfo"
        clock, highest = (session.optional(name, handle, SM_CLOCK) for name in names)
        if clock and highest:
            yield Reading("clock_share", device, clock / highest)
        lanes = session.optional("nvmlDeviceGetCurrPcieLinkWidth", handle)
        most = session.optional("nvmlDeviceGetMaxPcieLinkWidth", handle)
        if lanes is not None and most is not None:
            yield Reading("pcie_lanes_lost", device, float(max(0, most - lanes)))
        if (make := getattr(api, "c_nvmlEccSramErrorStatus_v1_t", None)) is not None:
            status = make()
            if (
                session.optional("nvmlDeviceGetSramEccErrorStatus", handle, byref(status))
                is not None
            ):
                yield Reading("sram_threshold", device, float(status.bThresholdExceeded))
        if (make := getattr(api, "c_nvmlGpuFabricInfo_v3_t", None)) is not None:
            fabric = make()
            if session.optional("nvmlDeviceGetGpuFabricInfoV", handle, byref(fabric)) is not None:
                is_unhealthy = fabric.healthSummary == UNHEALTHY
                yield Reading("fabric_unhealthy", device, float(is_unhealthy))

    def _read_links(
        self, device: DeviceId, values: dict[tuple[str, int], float]
    ) -> Iterator[HardwareSignal]:
        # Links that sleep are up too. Those that were never up are not connected.
        up = {
            link: value != LINK_DOWN
            for (name, link), value in values.items()
            if name == "NVML_FI_DEV_NVLINK_GET_STATE"
        }
        watched = self._links_up.setdefault(device, {link for link, is_up in up.items() if is_up})
        for link in sorted(watched & up.keys()):
            part = f"link {link}"
            yield Reading("nvlink_down", device, float(not up[link]), part)
            errors = [values[name, link] for name in LINK_ERRORS if (name, link) in values]
            if errors:
                yield Reading("nvlink_errors", device, sum(errors), part)


class NvmlEvents:
    """Errors that the driver reports as they happen."""

    name = "NVML events"
    seconds = EVENT_SECONDS

    def __init__(self, session: Nvml) -> None:
        self._session = session
        self._events: Any = None

    def fileno(self) -> int | None:
        """None, as the driver has no file that tells."""
        return None

    def read(self, now: float) -> Iterator[HardwareSignal]:
        """All that happened since the last time."""
        api = self._session.api
        if self._events is None:
            self._events = self._registered(api)
        while True:
            try:
                event = api.nvmlEventSetWait_v2(self._events, 0)
            except api.NVMLError as error:
                if error.value == api.NVML_ERROR_TIMEOUT:
                    return
                # One that is lost cannot be in a set: the next has the others.
                self.close()
                if error.value == api.NVML_ERROR_GPU_IS_LOST:
                    return
                raise
            device, code = self._session.device_of(event.device), int(event.eventData)
            if device is None:
                continue
            if event.eventType == api.nvmlEventTypeDoubleBitEccError:
                yield Message(Section.XID, 48, device, SOURCE)
            elif event.eventType == getattr(api, "nvmlEventTypeGpuRecoveryAction", None):
                # Only XIDs come with data. The readings report a device that cannot be asked.
                with suppress(api.NVMLError):
                    field = api.NVML_FI_DEV_GET_GPU_RECOVERY_ACTION
                    (answer,) = api.nvmlDeviceGetFieldValues(event.device, [field])
                    if answer.nvmlReturn == api.NVML_SUCCESS:
                        yield Message(
                            Section.RECOVERY_ACTION, int(_value(api, answer)), device, SOURCE
                        )
            elif code != RECOVERY_ACTION_CHANGED:
                yield Message(Section.XID, code, device, SOURCE)

    def silent(self) -> Iterable[HardwareSignal]:
        """A driver that does not answer."""
        return (Message(Section.CONDITION, "nvml_silent", None, SOURCE),)

    def close(self) -> None:
        """Give the events up."""
        if self._events is not None and self._session.is_open:
            self._session.api.nvmlEventSetFree(self._events)
        self._events = None

    def _registered(self, api: Any) -> Any:
        events = api.nvmlEventSetCreate()
        wanted = api.nvmlEventTypeXidCriticalError | api.nvmlEventTypeDoubleBitEccError
        wanted |= getattr(api, "nvmlEventTypeGpuRecoveryAction", 0)
        watched = 0
        for handle in self._session.handles.values():
            # One that is lost is left out.
            with suppress(api.NVMLError):
                supported = self._session.optional("nvmlDeviceGetSupportedEventTypes", handle) or 0
                if wanted & supported:
                    api.nvmlDeviceRegisterEvents(handle, wanted & supported, events)
                    watched += 1
        if not watched:
            api.nvmlEventSetFree(events)
            raise ProbeAbsent("no device reports errors as events; the kernel log has them")
        return events


def _value(api: Any, answer: Any) -> float:
    """The number in an answer, whose type says where it is."""
    places = {
        api.NVML_VALUE_TYPE_DOUBLE: "dVal",
        api.NVML_VALUE_TYPE_UNSIGNED_INT: "uiVal",
        api.NVML_VALUE_TYPE_UNSIGNED_LONG: "ulVal",
        api.NVML_VALUE_TYPE_UNSIGNED_LONG_LONG: "ullVal",
        api.NVML_VALUE_TYPE_SIGNED_LONG_LONG: "sllVal",
        getattr(api, "NVML_VALUE_TYPE_SIGNED_INT", 5): "siVal",
        getattr(api, "NVML_VALUE_TYPE_UNSIGNED_SHORT", 6): "usVal",
    }
    return float(getattr(answer.value, places.get(answer.valueType, "ullVal")))


def _address(handle: Any) -> int | None:
    """A handle is a pointer, and the same one in every answer."""
    return cast(handle, c_void_p).value


def _text(value: str | bytes) -> str:
    """Older packages give bytes."""
    return value.decode() if isinstance(value, bytes) else value
