"""The NVML probes, for the readings of NVIDIA GPUs and the errors that the driver reports.

`NvmlReadings` reads one GPU at a time, so a node never reads all of its GPUs at the same moment.
Slowly changing values are read only every few rounds. Most values come from one call in which each
field has its own return code, so a field that the GPU or driver lacks is skipped and the others
still count. `NvmlEvents` fetches XIDs, double-bit errors and changes of the recovery action, which
the driver queues until then.

The probes distinguish three cases: the driver has lost a GPU, the driver has stopped listing a GPU,
or the driver itself is gone. Only this module imports nvidia-ml-py, whose classes are untyped.

DCGM is not used because it needs a service on every node. The check of nvidia-resiliency-ext reads
only the recovery action, passes without a driver, and names a node instead of a GPU.
"""

from __future__ import annotations

import warnings
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import closing, suppress
from ctypes import Structure, byref, c_uint8, c_uint32, c_void_p, cast, sizeof
from importlib.util import find_spec
from typing import Any
from uuid import UUID

from everstep.health.events import DeviceId
from everstep.health.hardware_probe import HardwareProbe, ProbeAbsent
from everstep.health.kernel_lines import RECOVERY_ACTION_CHANGED, pci_address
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
    "power_cap": ("NVML_FI_DEV_PERF_POLICY_POWER", NANOSECONDS),
}
"""For each GPU health metric, its NVML field and the factor that converts the field's unit."""
SM_CLOCK = 1
THROTTLING = {"thermal_slowdown": 0x20 | 0x40, "power_brake": 0x80}
"""The bits of NVML's clock event reasons whose seconds are counted. NVML has counters for them too,
but NVIDIA has renumbered the fields from 251 on twice, so nvidia-ml-py and the driver may disagree.
"""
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
"""A GPU's slowly changing values are read only once in this many polls."""
MAX_LINKS = 36
LINK_DOWN = 0
"""NVML's code for an NVLink that is down (NVML_NVLINK_STATE_INACTIVE)."""
RESET = 1
"""NVML's code for a GPU that needs a reset (NVML_GPU_RECOVERY_ACTION_GPU_RESET)."""
UNHEALTHY = 2
"""NVML's code for an unhealthy NVLink fabric (NVML_GPU_FABRIC_HEALTH_SUMMARY_UNHEALTHY)."""
REGISTERED = 3
"""NVML's code for a GPU that has tried to join its fabric (NVML_GPU_FABRIC_STATE_COMPLETED)."""


class Nvml:
    """An NVML session. Its calls may crash or hang, so open it only in a process of its own.

    `handles` has the handle of each responding GPU, by PCI address. `missing` has the names of the
    calls that this driver does not support, and `denied` those that need more privileges.
    """

    def __init__(self, names: DeviceNames) -> None:
        self.names = names
        self._nvml: Any = None
        self._is_installed = True
        self.handles: dict[str, Any] = {}
        self.missing: set[str] = set()
        self.denied: set[str] = set()

    @property
    def is_open(self) -> bool:
        """Whether the driver has responded and the session has not been closed."""
        return self._nvml is not None

    @property
    def api(self) -> Any:
        """The initialized pynvml module. Raises ProbeAbsent without the package or a driver."""
        if self._nvml is not None:
            return self._nvml
        # The older pynvml package warns whenever it is installed, even if it is not used.
        warnings.filterwarnings("ignore", "The pynvml package is deprecated", FutureWarning)
        # Each further attempt would search Python's path, which may be on shared storage.
        self._is_installed = self._is_installed and find_spec("pynvml") is not None
        if not self._is_installed:
            raise ProbeAbsent("nvidia-ml-py is not installed. Install everstep[nvidia].")
        import pynvml

        try:
            pynvml.nvmlInit()
            count = pynvml.nvmlDeviceGetCount()
        except pynvml.NVMLError as error:
            raise ProbeAbsent(f"The NVIDIA driver does not respond: {error}.") from None
        found = {}
        for index in range(count):
            # A GPU that is already lost has no worker either.
            with suppress(pynvml.NVMLError):
                handle = pynvml.nvmlDeviceGetHandleByIndex(index)
                pci = pci_address(_text(pynvml.nvmlDeviceGetPciInfo(handle).busId))
                if pci is not None:
                    found[Accelerator(pci, _text(pynvml.nvmlDeviceGetUUID(handle)))] = handle
        if not found:
            pynvml.nvmlShutdown()
            raise ProbeAbsent("The NVIDIA driver lists no GPU.")
        self.names.learn(found)
        self.handles = {gpu.pci: handle for gpu, handle in found.items()}
        self._nvml = pynvml
        return pynvml

    @property
    def devices(self) -> dict[DeviceId, Any]:
        """The NVML handle of each of the job's devices that has one."""
        known = self.names.known
        return {device: self.handles[pci] for device, pci in known.items() if pci in self.handles}

    def device_of(self, handle: Any) -> DeviceId | None:
        """Return the device of an NVML event's handle.

        This does not ask the driver, because the driver may have lost that GPU.
        """
        address = _address(handle)
        found = (device for device, known in self.devices.items() if _address(known) == address)
        return next(found, None)

    def optional(self, name: str, *args: Any) -> Any:
        """Return the result of an NVML call, or None if it is unsupported or denied."""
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
                return getattr(api, name)(*args)
        except api.NVMLError as error:
            if error.value == api.NVML_ERROR_NO_PERMISSION:
                self.denied.add(name)
                return None
            if error.value not in absent:
                raise
        self.missing.add(name)
        return None

    def close(self) -> None:
        """End the NVML session."""
        if self._nvml is not None:
            nvml = self._nvml
            self._nvml = None
            nvml.nvmlShutdown()


class NvmlReadings(HardwareProbe):
    """The probe that reads the values of each GPU once every `seconds_a_device`."""

    name = "NVML readings"

    def __init__(self, session: Nvml, seconds_a_device: float) -> None:
        self._session = session
        self._seconds = seconds_a_device
        self._next = 0
        self._times: Counter[DeviceId] = Counter()
        self._throttled: Counter[tuple[DeviceId, str]] = Counter()
        self._actions: dict[DeviceId, int] = {}
        self._links_up: dict[DeviceId, set[int]] = {}
        self._lost: set[DeviceId] = set()

    @property
    def seconds(self) -> float:  # type: ignore[override]
        """The interval between two readings, each of which covers one GPU."""
        return self._seconds / max(1, len(self._session.devices))

    def read(self, now: float) -> Iterator[HardwareSignal]:
        """Yield the readings and errors of the next GPU in turn."""
        api = self._session.api
        try:
            if api.nvmlDeviceGetCount() < len(self._session.handles) - len(self._lost):
                yield from self._find_missing()
        except api.NVMLError as error:
            _check_permission(api, error)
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
            _check_permission(api, error)
            if error.value == getattr(api, "NVML_ERROR_RESET_REQUIRED", None):
                yield from self._say_action(device, RESET)
                return
            code = "device_unreadable"
            if error.value == api.NVML_ERROR_GPU_IS_LOST:
                self._lost.add(device)
                code = "device_lost"
            yield Message(Section.CONDITION, code, device, SOURCE, str(error))

    def silent(self) -> Iterable[HardwareSignal]:
        """Return the signal that NVML does not respond."""
        return (Message(Section.CONDITION, "nvml_silent", None, SOURCE),)

    def close(self) -> None:
        """End the NVML session."""
        self._session.close()

    def _find_missing(self) -> Iterator[HardwareSignal]:
        api = self._session.api
        for device, handle in self._session.devices.items():
            if device in self._lost:
                continue
            try:
                api.nvmlDeviceGetUUID(handle)
            except api.NVMLError as error:
                _check_permission(api, error)
                self._lost.add(device)
                yield Message(Section.CONDITION, "device_missing", device, SOURCE, str(error))

    def _say_action(self, device: DeviceId, action: int) -> Iterator[HardwareSignal]:
        """Report a change in the recovery action, such as a reset, that NVML requests for a GPU."""
        if action != self._actions.get(device, 0):
            self._actions[device] = action
            yield Message(Section.RECOVERY_ACTION, action, device, SOURCE)

    def _read_device(self, device: DeviceId, handle: Any) -> Iterator[HardwareSignal]:
        api = self._session.api
        session = self._session
        links = self._links_up.get(device, range(MAX_LINKS))
        wanted: list[tuple[str, int]] = [(name, 0) for name, _ in FIELDS.values()]
        wanted.append(("NVML_FI_DEV_GET_GPU_RECOVERY_ACTION", 0))
        reads_all = self._times[device] % SLOW_EVERY == 0
        self._times[device] += 1
        names = ("NVML_FI_DEV_NVLINK_GET_STATE", *(LINK_ERRORS if reads_all else ()))
        wanted += [(name, link) for link in links for name in names]
        asked = [request for request in wanted if hasattr(api, request[0])]
        answers = api.nvmlDeviceGetFieldValues(
            handle, [(getattr(api, name), scope) for name, scope in asked]
        )
        values = {
            request: _value(api, answer)
            for request, answer in zip(asked, answers, strict=True)
            if answer.nvmlReturn == api.NVML_SUCCESS
        }

        action = values.get(("NVML_FI_DEV_GET_GPU_RECOVERY_ACTION", 0))
        if action is not None:
            yield from self._say_action(device, int(action))
        for reading, (field, unit) in FIELDS.items():
            if (value := values.get((field, 0))) is not None:
                yield Reading(reading, device, value * unit)
        reasons = session.optional("nvmlDeviceGetCurrentClocksEventReasons", handle)
        if reasons is not None:
            for reading, bits in THROTTLING.items():
                self._throttled[device, reading] += bool(reasons & bits)
                yield Reading(reading, device, self._throttled[device, reading] * self._seconds)
        yield from self._read_links(device, values)

        margin = session.optional("nvmlDeviceGetMarginTemperature", handle)
        if margin is not None:
            yield Reading("temperature_margin", device, float(margin))
        if reads_all:
            yield from self._read_slow(device, handle)

    def _read_slow(self, device: DeviceId, handle: Any) -> Iterator[HardwareSignal]:
        """Yield the readings that change slowly or never."""
        api = self._session.api
        session = self._session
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
        # A sleeping link counts as up. A link that was never up is not connected.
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


class NvmlEvents(HardwareProbe):
    """The probe of the errors that the driver reports as events."""

    name = "NVML events"
    seconds = EVENT_SECONDS

    def __init__(self, session: Nvml) -> None:
        self._session = session
        self._events: Any = None

    def read(self, now: float) -> Iterator[HardwareSignal]:
        """Yield all events since the last reading."""
        api = self._session.api
        if self._events is None:
            self._events = self._registered(api)
        while True:
            try:
                event = api.nvmlEventSetWait_v2(self._events, 0)
            except api.NVMLError as error:
                if error.value == api.NVML_ERROR_TIMEOUT:
                    return
                # An event set cannot contain a lost GPU, so the next set has only the others.
                self.close()
                if error.value == api.NVML_ERROR_GPU_IS_LOST:
                    return
                raise
            device = self._session.device_of(event.device)
            code = int(event.eventData)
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
        """Return the signal that NVML does not respond."""
        return (Message(Section.CONDITION, "nvml_silent", None, SOURCE),)

    def close(self) -> None:
        """Free the event set."""
        if self._events is not None and self._session.is_open:
            self._session.api.nvmlEventSetFree(self._events)
        self._events = None

    def _registered(self, api: Any) -> Any:
        events = api.nvmlEventSetCreate()
        wanted = api.nvmlEventTypeXidCriticalError | api.nvmlEventTypeDoubleBitEccError
        wanted |= getattr(api, "nvmlEventTypeGpuRecoveryAction", 0)
        watched = 0
        for handle in self._session.handles.values():
            # A lost GPU is skipped.
            with suppress(api.NVMLError):
                supported = self._session.optional("nvmlDeviceGetSupportedEventTypes", handle) or 0
                if wanted & supported:
                    api.nvmlDeviceRegisterEvents(handle, wanted & supported, events)
                    watched += 1
        if not watched:
            api.nvmlEventSetFree(events)
            raise ProbeAbsent("No GPU supports NVML error events. XIDs come from the kernel log.")
        return events


class _FabricInfo(Structure):
    """nvmlGpuFabricInfo_v2_t. Older nvidia-ml-py declares its UUID as text, which garbles it."""

    _fields_ = (
        ("version", c_uint32),
        ("cluster", c_uint8 * 16),
        ("status", c_uint32),
        ("clique", c_uint32),
        ("state", c_uint8),
        ("health", c_uint32),
    )


def nvlink_domain(gpu: str) -> str:
    """Return the multi-node NVLink domain of the GPU with this UUID, or "" if it has none.

    The name has the form of the node label nvidia.com/gpu.clique. Raises ProbeAbsent if NVML does
    not answer, or if the GPU has not joined its fabric.
    """
    info = _FabricInfo(version=sizeof(_FabricInfo) | 2 << 24)
    with closing(Nvml(DeviceNames(()))) as session:
        api = session.api
        if gpu not in session.names.listed:
            raise ProbeAbsent(f"The NVIDIA driver does not list {gpu}.")
        if not hasattr(api, "nvmlDeviceGetGpuFabricInfoV"):
            raise ProbeAbsent("nvidia-ml-py is too old to read NVLink fabrics. Upgrade it.")
        handle = session.handles[session.names.listed[gpu]]
        try:
            # A driver or a GPU without this call leaves all fields at zero.
            session.optional("nvmlDeviceGetGpuFabricInfoV", handle, byref(info))
        except api.NVMLError as error:
            raise ProbeAbsent(f"NVML cannot read the NVLink fabric of {gpu}: {error}.") from None
    if session.denied:
        raise ProbeAbsent(f"NVML does not permit this user to read the NVLink fabric of {gpu}.")
    if info.state and (info.state != REGISTERED or info.status):
        raise ProbeAbsent(
            f"{gpu} has not joined its NVLink fabric (state {info.state}, status {info.status}). "
            "Check the fabric manager, and `Fabric` in the output of `nvidia-smi -q`."
        )
    # Every HGX board has the same UUID of zeros, although its NVLinks end at the host.
    return f"{UUID(bytes=bytes(info.cluster))}.{info.clique}" if any(info.cluster) else ""


def _check_permission(api: Any, error: Any) -> None:
    """Raise ProbeAbsent if a call was denied, which says nothing about any GPU."""
    if error.value == api.NVML_ERROR_NO_PERMISSION:
        raise ProbeAbsent("NVML denies its readings. Check the permissions of /dev/nvidia*.")


def _value(api: Any, answer: Any) -> float:
    """Return the number in a field value, from the union member that its type selects."""
    members = {
        api.NVML_VALUE_TYPE_DOUBLE: "dVal",
        api.NVML_VALUE_TYPE_UNSIGNED_INT: "uiVal",
        api.NVML_VALUE_TYPE_UNSIGNED_LONG: "ulVal",
        api.NVML_VALUE_TYPE_UNSIGNED_LONG_LONG: "ullVal",
        api.NVML_VALUE_TYPE_SIGNED_LONG_LONG: "sllVal",
        getattr(api, "NVML_VALUE_TYPE_SIGNED_INT", 5): "siVal",
        getattr(api, "NVML_VALUE_TYPE_UNSIGNED_SHORT", 6): "usVal",
    }
    return float(getattr(answer.value, members.get(answer.valueType, "ullVal")))


def _address(handle: Any) -> int | None:
    """Return the memory address of an NVML handle, which is the same for all handles of a GPU."""
    return cast(handle, c_void_p).value


def _text(value: str | bytes) -> str:
    """Decode a value that older versions of nvidia-ml-py return as bytes."""
    return value.decode() if isinstance(value, bytes) else value
