"""The names that a CUDA build of torch has in `torch._C`.

They are there before `torch.cuda` is imported, so torch's own Python runs on top of them: lazy
initialization, seeding, stream contexts and memory statistics.
"""

from __future__ import annotations

import enum
import sys
import threading
import time
import traceback
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Self

import torch._C as _C

from everstep.trainer.tools.emulator import hardware, memory, start_costs
from everstep.trainer.tools.emulator.imports import EARLIER_LOOP
from everstep.trainer.tools.emulator.library import Hold, library
from everstep.trainer.tools.emulator.reports import report

CUDA = 1
"""torch's number for the device type."""
CYCLES_PER_SECOND = 2e9
NCCL_VERSION = (2, 28, 9)
_IN_BETWEEN = (
    "torch.",
    "everstep.trainer.tools.emulator.",
    "everstep.trainer.hooks.own_gpu",
    f"{EARLIER_LOOP}.adapter.own_gpu",
)


def check_gil(call: str) -> None:
    """Report a call in which one of everstep's threads would keep the GIL if the driver blocked."""
    # Autograd's threads are the training thread's equals, and Python has not started them.
    if type(threading.current_thread()) is not threading.Thread:
        return
    frames = traceback.walk_stack(sys._getframe())
    callers = (frame.f_globals.get("__name__", "") for frame, _ in frames)
    caller = next((it for it in callers if not it.startswith(_IN_BETWEEN)), "")
    if caller.startswith("everstep.") and not caller.endswith(".cuda_calls"):
        report("GIL", f"a background thread of {caller} calls {call}, which keeps the GIL")


class StreamBase(_C.Stream):
    priority = 0

    def __new__(cls, priority: int = 0, **existing: int) -> Self:
        if existing:
            return super().__new__(cls, **existing)
        return super().__new__(cls, _C.device("cuda", library.get_device()))

    @staticmethod
    def priority_range() -> tuple[int, int]:
        return 0, -3

    def query(self) -> bool:
        check_gil("Stream.query")
        return super().query()

    @property
    def cuda_stream(self) -> int:
        return self.stream_id


class EventBase:
    """It has a `torch.Event` and is none, as `elapsed_time` refuses subclasses of that."""

    _event: _C.Event

    def __new__(cls, enable_timing: bool = False, **_: object) -> Self:
        self = super().__new__(cls)
        self._event = _C.Event(_C.device("cuda"), enable_timing=enable_timing)
        return self

    def record(self, stream: _C.Stream) -> None:
        self._event.record(stream)

    def wait(self, stream: _C.Stream) -> None:
        self._event.wait(stream)

    def query(self) -> bool:
        check_gil("Event.query")
        return self._event.query()

    def synchronize(self) -> None:
        self._event.synchronize()

    def elapsed_time(self, end: EventBase) -> float:
        check_gil("Event.elapsed_time")
        return self._event.elapsed_time(end._event)

    @property
    def cuda_event(self) -> int:
        return self._event.event_id


class CudaError(enum.IntEnum):
    success = 0
    hostMemoryAlreadyRegistered = 712  # noqa: N815
    hostMemoryNotRegistered = 713  # noqa: N815


@dataclass
class DeviceProperties:
    uuid: str
    total_memory: int
    name: str = "Emulated GPU"
    major: int = 9
    minor: int = 0
    multi_processor_count: int = 1


def initialize() -> None:
    """As in a CUDA build, `torch.cuda` gets its generators and properties with the first use."""
    if not library.get_device_count():
        raise RuntimeError("No CUDA GPUs are available")
    library.initialize_cuda()
    torch = sys.modules["torch"]
    devices = range(library.get_device_count())
    torch.cuda.default_generators = tuple(map(torch.ops.emulator.default_generator, devices))
    torch.cuda._get_device_properties = lambda device: DeviceProperties(
        f"00000000-0000-0000-0000-{device:012}", memory.total()
    )


def exchange_device(device: int) -> int:
    if device < 0:
        return -1
    before: int = library.get_device()
    set_device(device)
    return before


def set_device(device: int) -> None:
    sys.modules["torch.cuda"]._lazy_init()
    if device >= library.get_device_count():
        raise RuntimeError(f"CUDA error: invalid device ordinal {device}")
    library.set_device(device)


def choose_device(device: int) -> None:
    """Since CUDA 12, `torch.cuda.set_device` creates the context."""
    check_gil("torch.cuda.set_device")
    set_device(device)
    hardware.check_alive(device)
    memory.create_context()
    start_costs.charge_context()


def synchronize() -> None:
    hardware.check_alive(library.get_device())
    _C._accelerator_synchronizeDevice(library.get_device())


def set_stream(stream_id: int, device_index: int, device_type: int) -> None:
    library.set_device(device_index)
    library.set_stream(device_index, stream_id)


def sleep(cycles: int) -> None:
    """A kernel that keeps its stream busy, while the host continues."""
    seconds = cycles / CYCLES_PER_SECOND
    hold = Hold(sys.modules["torch.cuda"].current_stream(), "sleep")
    library.add_sleep(int(seconds * 1e6))

    def run() -> None:
        hold.await_turn()
        time.sleep(seconds)
        hold.release()

    threading.Thread(target=run, daemon=True).start()


def memory_stats(_device: int) -> dict[str, object]:
    allocated = {"current": library.allocated_bytes(), "peak": library.peak_bytes()}
    reserved = dict.fromkeys(("current", "peak"), library.reserved_bytes())
    # Megatron logs the number of blocks, which the emulator does not count.
    stats = {"allocated_bytes": allocated, "reserved_bytes": reserved, "allocation": {"current": 0}}
    calls = {"num_device_alloc": 1 + memory.emptyings, "num_device_free": memory.emptyings}
    return {**{name: {"all": values} for name, values in stats.items()}, **calls}


def host_register(address: int, size: int, _flags: int) -> CudaError:
    is_new = library.pin_memory(address, size)
    return CudaError.success if is_new else CudaError.hostMemoryAlreadyRegistered


def host_unregister(address: int) -> CudaError:
    return CudaError.success if library.unpin_memory(address) else CudaError.hostMemoryNotRegistered


def install() -> None:
    """Add the names. Dynamo tells torch's functions apart by identity, so none is there twice."""
    major, minor, patch = NCCL_VERSION
    vars(_C).update(
        _has_cuda=True,
        _cuda_init=initialize,
        _cuda_isInBadFork=lambda: bool(library.in_bad_fork()),
        _cuda_hasPrimaryContext=lambda device: bool(library.has_context(device)),
        _cuda_getDeviceCount=lambda: library.get_device_count(),
        _cuda_getDevice=lambda: library.get_device(),
        _cuda_setDevice=choose_device,
        _cuda_exchangeDevice=exchange_device,
        _cuda_maybeExchangeDevice=lambda device: exchange_device(device),
        _cuda_getArchFlags=lambda: "sm_90",
        _CudaDeviceProperties=DeviceProperties,
        # Streams
        _CudaStreamBase=StreamBase,
        _CudaEventBase=EventBase,
        _cuda_getCurrentStream=lambda device: (library.get_stream(device), device, CUDA),
        _cuda_getCurrentRawStream=lambda device: library.get_stream(device),
        _cuda_getDefaultStream=lambda device: (0, device, CUDA),
        _cuda_setStream=set_stream,
        _cuda_synchronize=synchronize,
        _cuda_sleep=sleep,
        # Memory
        _cuda_memoryStats=memory_stats,
        _cuda_resetPeakMemoryStats=lambda _: library.reset_peak(),
        _cuda_emptyCache=memory.empty_cache,
        _cuda_clearCublasWorkspaces=lambda: library.clear_workspaces(),
        _host_emptyCache=lambda: None,
        _accelerator_emptyHostCache=lambda: None,
        _cudart=SimpleNamespace(
            cudaError=CudaError,
            cudaGetErrorString=lambda error: error.name,
            cudaHostRegister=host_register,
            cudaHostUnregister=host_unregister,
            cudaMemGetInfo=lambda _: (memory.free(), memory.total()),
            # As without Nsight, --profile has no effect.
            cudaProfilerStart=lambda: CudaError(0),
            cudaProfilerStop=lambda: CudaError(0),
        ),
        # graphs.py has the CUDA graphs, and nothing listens to NVTX.
        _CUDAGraph=type("_CUDAGraph", (), {}),
        _cuda_CUDAAllocator_AllocatorState=type("AllocatorState", (), {}),
        _set_cached_tensors_enabled=lambda _: None,
        _graph_pool_handle=lambda: (0, 0),
        _cuda_isCurrentStreamCapturing=lambda: False,
        _nvtx=SimpleNamespace(rangePushA=lambda _: 0, rangePop=lambda: 0, markA=lambda _: None),
        _nccl_version=lambda: major << 32 | minor << 16 | patch,
        _nccl_version_suffix=lambda: b"",
    )
