"""Traces where everstep uses CUDA, NCCL, NVML or a private name of torch, or plants a fault there.

A place is a function of everstep's and a name that it calls or reads, so it has no line number.
Megatron's own use of that name keeps working. `sys.monitoring` needs Python 3.12, lasts through
forks, and sees neither operators such as `@` nor what a module does while it is imported.
"""

import ctypes
import dis
import linecache
import os
import re
import resource
import signal
import sys
import threading
import traceback
from functools import cache, partial
from types import FunctionType, ModuleType

LOG = "PLANTED_LOG"
PLACE = "PLANTED_PLACE"
FAULT = "PLANTED_FAULT"
FAULTS = "AttributeError", "CUDA error", "segfault"
CUDA_ERROR = "CUDA error: invalid argument\nTORCH_USE_CUDA_DSA enables device-side assertions.\n"
"""torch adds lines of advice to every such error, and one of them sounds like another error."""
TOOL = 4
EMULATOR = "everstep.trainer.tools.emulator"
DRIVERS = "torch.cuda", "torch.distributed", "torch._C._distributed_c10d", "pynvml", EMULATOR
PROCESSES = {
    "burn-in": "trainer.burn_in",
    "rank": ".worker.standby",
    "worker": ".worker.supervisor",
}
"""The first of these modules that is on the main thread's stack tells what a process is."""
ON_HOST = re.compile(
    r"numel|dim|size|stride|element_size|data_ptr|(untyped_)?storage.*|is_.*|view.*|detach"
    r"|reshape|flatten|split|narrow|(un)?squeeze"
)
"""The methods of a tensor that do not reach its GPU."""


def install():
    """Plant the fault that the environment names, or else trace. Both write to the file `LOG`."""
    monitoring = sys.monitoring
    events = monitoring.events
    monitoring.use_tool_id(TOOL, "planted faults")
    monitoring.register_callback(TOOL, events.PY_START, _watch_function)
    # everstep reads an error's frames, and must find its own below those of a library.
    in_torch = FunctionType(_on_event.__code__, globals() | {"__name__": "torch"})
    monitoring.register_callback(TOOL, events.CALL, partial(in_torch, _called_name))
    monitoring.register_callback(TOOL, events.INSTRUCTION, partial(in_torch, _private_name))
    monitoring.set_events(TOOL, events.PY_START)


def read(log):
    """Return the kinds of process that have reached each place."""
    reached = {}
    for line in log.read_text().splitlines() if log.exists() else ():
        place, process = line.split("\t")
        reached.setdefault(place, set()).add(process)
    return reached


def _watch_function(code, _offset):
    frame = sys._getframe(1)
    module = _module_of(frame)
    is_ours = module.startswith("everstep.") and not module.startswith(EMULATOR)
    if is_ours and code.co_name != "<module>":
        planted = os.environ.get(PLACE)
        if not planted or planted.startswith(_place(frame, "")):
            events = sys.monitoring.events
            sys.monitoring.set_local_events(TOOL, code, events.CALL | events.INSTRUCTION)
    return sys.monitoring.DISABLE


def _on_event(find_name, _code, offset, *call):
    frame = sys._getframe(1)
    name = find_name(frame, offset, *call)
    if not name:
        # The same instruction may call something else next time.
        return None if call else sys.monitoring.DISABLE
    if error := _reach(_place(frame, name)):
        raise error
    return None


def _reach(place):
    """Note that the job has reached a place, and return the error to raise there, if any."""
    if os.environ.get(PLACE, place) != place:
        return None
    _note(place, os.getpid())
    match os.environ.get(FAULT):
        case "AttributeError":
            return AttributeError(f"'planted' object has no attribute '{place.split()[-1]}'")
        case "CUDA error":
            return RuntimeError(CUDA_ERROR)
        case "segfault":
            resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
            signal.raise_signal(signal.SIGSEGV)
    return None


@cache
def _note(place, _pid):
    process = _process()
    # A fault may fire only in the launcher's read of the script, which then drops the hooks.
    if process or PLACE in os.environ:
        # everstep would take a file that Python opens for one of the script's.
        flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT
        log = ctypes.CDLL(None).open(os.environ[LOG].encode(), flags, 0o600)
        os.write(log, f"{place}\t{process}\n".encode())
        os.close(log)


def _process():
    stack = traceback.walk_stack(sys._current_frames()[threading.main_thread().ident])
    modules = " ".join(_module_of(frame) for frame, _ in stack)
    return next((process for process, module in PROCESSES.items() if module in modules), "")


def _module_of(frame):
    return str(frame.f_globals.get("__name__"))


def _place(frame, name):
    return f"{_module_of(frame).removeprefix('everstep.')}:{frame.f_code.co_qualname} {name}"


def _called_name(frame, offset, function, first):
    """Return the name of a function that is private to torch or reaches a driver, or ""."""
    if function in (bool, int, float):
        return function.__name__ if _is_on_gpu(first) else ""
    home = _home(function)
    if not home.startswith(("torch", *DRIVERS)):
        return ""
    source = _source_of_call(frame.f_code, offset)
    if _is_of_store(function, first) or _is_megatrons_save(frame, source):
        return ""
    name = getattr(function, "__name__", type(function).__name__)
    if name == "<lambda>":  # The emulator has many.
        name = source.partition("(")[0].split(".")[-1].strip()
    is_private = _is_private(name) or ("._" in home and home not in ("torch._C", "torch._tensor"))
    if home.startswith(DRIVERS) or is_private:
        return name
    has_tensor = _is_on_gpu(first) or _is_on_gpu(getattr(function, "__self__", None))
    # A monitor gets only the first argument.
    uses_gpu = has_tensor or re.search("device|cuda|pin_memory|non_blocking", source)
    return name if uses_gpu and not (ON_HOST.fullmatch(name) or isinstance(function, type)) else ""


def _private_name(frame, offset):
    """Return the private attribute of one of torch's objects that an instruction reads, or ""."""
    variable, name = _private_reads(frame.f_code).get(offset, ("", ""))
    owner = name and frame.f_locals.get(variable, frame.f_globals.get(variable))
    return name if name and _home(owner).startswith(("torch", EMULATOR)) else ""


@cache
def _private_reads(code):
    """Return the variable and the name of each `variable.a.b._name`, by its offset."""
    reads = {}
    variable = ""
    for each in dis.get_instructions(code):
        if each.opname == "LOAD_ATTR":
            if _is_private(each.argval):
                reads[each.offset] = variable, each.argval
        elif re.search("LOAD_(FAST|GLOBAL|DEREF)", each.opname):
            variable = each.argval[-1] if isinstance(each.argval, tuple) else each.argval
        else:
            variable = ""
    return reads


def _is_private(name):
    return name.startswith("_") and not name.endswith("__") and name != "_C"


def _home(value):
    if isinstance(value, ModuleType):
        return value.__name__
    value = getattr(value, "__objclass__", value)
    module = getattr(value, "__module__", None)
    return str(module or type(getattr(value, "__self__", value)).__module__)


def _is_on_gpu(value):
    if type(value) in (list, tuple) and value:
        value = value[0]
    return isinstance(value, getattr(sys.modules.get("torch"), "Tensor", ())) and value.is_cuda


def _is_of_store(function, first):
    """torch's key-value stores need no GPU, so all other tests use the real ones."""
    owners = function, type(first), type(getattr(function, "__self__", None))
    return any(getattr(owner, "__name__", "").endswith("Store") for owner in owners)


def _is_megatrons_save(frame, source):
    """A wrapper only passes such a call on, so it would fail under torchrun too.

    A job that cannot save with its hooks halts, since it could not keep its snapshot without them.
    """
    callers = (it.f_code.co_name for it, _ in traceback.walk_stack(frame))
    is_in_wrapper = "**" in source or frame.f_code.co_qualname == "Call.__call__"
    return is_in_wrapper and any(name.startswith("save_checkpoint") for name in callers)


@cache
def _source_of_call(code, offset):
    first, last, begin, end = [*code.co_positions()][offset // 2]
    lines = linecache.getlines(code.co_filename)[first - 1 : last]
    return "".join([*lines[:-1], lines[-1][:end]])[begin:]
