"""The causes of errors, and the texts by which other programs give them away. This module is pure.

A rank classifies its exception and reports the cause. Text has to do where there is no type: after
a crash, in the output of a command without hooks, in torch's plain RuntimeErrors, and in wrappers
that only quote an error, as data loaders and checkpoint writers do.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from enum import StrEnum
from typing import Final

from everstep.health.formatting import gist


class ErrorCause(StrEnum):
    """What is behind an exception or a crash."""

    SCRIPT = "script"
    """Nothing points to anything else."""
    REFUSAL = "refusal"
    """The rank would train wrongly, and no restart can help."""
    MISSING_FILE = "missing_file"
    """A typo or a vanished mount. That includes denied access and unspecific OSErrors."""
    STORAGE = "storage"
    CONNECTION = "connection"
    """A collective's timeout, or a broken connection of gloo, NVLink, a store or an agent."""
    NCCL = "nccl"
    """NCCL has returned an error, because of a lost peer, a failed link or its setup."""
    MEMORY = "memory"
    ASSERT = "assert"
    HARDWARE = "hardware"

    @property
    def is_of_network(self) -> bool:
        """Whether a peer is gone, unreachable or too late."""
        return self in (ErrorCause.CONNECTION, ErrorCause.NCCL)


# The network.

OF_NCCL: Final = re.compile(
    r"nccl(Remote|System)Error"
    r"|(NCCL|nccl).*(remote process exited or there was a network error|unhandled system error)"
)
"""The errors with which NCCL reports a lost peer or a failed link."""
NCCL_RESULT: Final = re.compile(r"nccl\w+Error|NCCL (Last )?[Ee]rror")
NCCL_MISUSE: Final = re.compile(
    r"ncclInvalid(Usage|Argument)|invalid (usage|argument) \(run with NCCL"
    "|no socket interface found"
)
_NCCL_REASON: Final = re.compile(r"(?:\nLast error:\n|\nNCCL Last Error: )(.+)")
REASON_LINES: Final = 4
"""How many lines torch takes for an error of NCCL, up to the beginning of its reason."""
OF_PEER_MEMORY: Final = re.compile("Invalid access of peer GPU memory|cudaErrorContained")
"""CUDA's error 226. Healthy GPUs get it when a neighbor's rank dies in an NVLS collective, so like
any broken connection it does not say who is at fault."""
_OF_CONNECTION: Final = re.compile(
    "gloo(?s:.*)(Connection (closed|reset|refused)|Timed out|Broken pipe)|Dist(Network|Store)Error"
    "|connectFullMesh|NCCL communicator was aborted|NCCL operation timed out|NCCL timeout"
    r"|collective operation timeout|Aborting process on rank \d+ due to timeout"
)
OF_CONNECTING: Final = re.compile(
    "connectFullMesh|Connection refused|No route to host|is unreachable|while trying to connect"
    "|Cannot reach the rendezvous store"
)
"""The errors of a connection between ranks that has never come about."""
_PEER: Final = re.compile(
    r"(?:remote=\[|[Cc]onnect(?:ing)? to \(?\[?|store at )"
    r"(\d+(?:\.\d+){3}|[\da-f]*:[\da-f:]*[\da-f](?=[],<]|:\d+: ))"
)
OF_TIMEOUT: Final = re.compile(
    r"Timed out waiting (\d+)ms|collective operation timeout(?:.*?Timeout\(ms\)=(\d+))?"
)
"""The timeouts of gloo's and NCCL's collectives, with their milliseconds."""
OF_BACKEND: Final = re.compile(
    "DistBackendError(?!.*invalid (usage|argument))|watchdog thread terminated"
)
"""The first lines of torch's errors whose reason follows on later lines."""

# Storage.

OF_BUCKET: Final = re.compile(r" object\(s\) at |^RetryableError: |Failed to download file ")
"""The errors of the Multi-Storage Client, most of which are no OSErrors."""
_OF_STORAGE: Final = re.compile(
    r"\b(BlockingIOError|TimeoutError|BrokenPipeError|SIGBUS|URLError|gaierror)\b"
    r"|(Connection\w*|SSL\w*|HTTP|MaxRetry|Retryable|Protocol)Error|(Read|Connect)Timeout"
    r"|Input/output error|Stale file handle|[Tt]ransport endpoint|No space left|quota exceeded"
    r"|Remote I/O error|Read-only file system|Host is down|No route to host|is unreachable"
    r"|Bus error|SlowDown|Service ?Unavailable|IncompleteRead|DataLoader timed out"
    r"|PytorchStream\w+ failed|\((InternalError|RequestTimeout|50[0234])\) when calling"
    rf"|{OF_BUCKET.pattern}"
)
_OF_MISSING_FILE: Final = re.compile(
    "FileNotFoundError|PermissionError|No such file or directory|files cannot be found"
    # EBADF, EINVAL and ENAMETOOLONG are the caller's fault.
    r"|\bOSError\b(?!: \[Errno (9|22|36)\])"
)
OF_FAILED_WRITE: Final = re.compile(
    r"inline_container\.cc|PytorchStreamWriter|File .* cannot be opened|Parent directory .* exist"
    r"|Worker failure|results_queue should not be empty|\[Errno \d+\]|\(os error \d+\)"
)
"""The RuntimeErrors into which torch.save and Megatron's writer processes turn an OSError, and that
of a writer that has died without a result."""

# GPUs and memory.

OF_RUINED_CONTEXT: Final = re.compile(
    "an illegal memory access|an illegal instruction|misaligned address|hardware stack error"
    "|invalid program counter|not supported on global/shared address space"
    "|unspecified launch failure|the launch timed out and was terminated"
    "|device-side assert triggered|uncorrectable ECC error|uncorrectable NVLink error"
    "|Invalid access of peer GPU memory"
)
"""CUDA's words for the errors after which every call fails, whichever library quotes them."""
OF_GPU_MEMORY: Final = re.compile(
    "(CUDA|Cuda).*out of memory|_ALLOC(ATION)?_FAILED|Failed to CUDA (calloc|malloc|host alloc)"
)
"""torch quotes only NCCL's last warning, which does not say why an allocation has failed."""
_OF_LACK: Final = rf"{OF_GPU_MEMORY.pattern}|can't allocate memory|Failed to malloc \d+ bytes"
OF_DEVICE: Final = re.compile(
    # NCCL words a failure to set up NVLS as "CUDA error 401 '...'".
    r"(CUDA|CUDA driver|cuDNN|cuBLAS) [eE]rror(?! \d+ ')|CUBLAS_STATUS|Triton Error \[CUDA\]"
    f"|{OF_RUINED_CONTEXT.pattern}|{_OF_LACK}"
)
"""The errors after which a process cannot continue. NCCL's other failed calls of CUDA are left to
the pair test, since a dead peer or the fabric makes them fail on a healthy GPU."""
OF_ALLOCATION: Final = re.compile(f"MemoryError|{_OF_LACK}")
"""The errors that a list of the process's largest tensors helps to explain."""
_OF_MEMORY: Final = re.compile(f"{OF_ALLOCATION.pattern}|out of memory|bad_alloc")
_OF_HARDWARE: Final = re.compile(r"\b(ECC|uncorrectable NVLink|Xid)\b", re.IGNORECASE)


def cause_in(text: str) -> ErrorCause:
    """Return whether an error's text points to the network, to storage, or else to the script."""
    if OF_NCCL.search(text):
        return ErrorCause.NCCL
    if _OF_CONNECTION.search(text) or OF_PEER_MEMORY.search(text):
        return ErrorCause.CONNECTION
    if _OF_STORAGE.search(text):
        return ErrorCause.STORAGE
    return ErrorCause.MISSING_FILE if _OF_MISSING_FILE.search(text) else ErrorCause.SCRIPT


def cause_of_crash(text: str) -> ErrorCause:
    """Return the cause of the exception or signal of which a process has died."""
    if _OF_HARDWARE.search(text):
        return ErrorCause.HARDWARE
    if _OF_MEMORY.search(text):
        return ErrorCause.MEMORY
    return ErrorCause.ASSERT if "device-side assert" in text else cause_in(text)


def signs_in(text: str) -> tuple[object, ...]:
    """Return all that a reported error's text says about its cause, for comparing two texts."""
    patterns = OF_BACKEND, OF_DEVICE
    return cause_in(text), cause_of_crash(text), *(bool(it.search(text)) for it in patterns)


def peer_in(text: str) -> str:
    """Return the address that gloo, NCCL or a store has failed to connect to, or ""."""
    found = _PEER.search(text)
    return found[1] if found else ""


def with_reason_first(text: str) -> str:
    """Return an error of NCCL as one line that begins with its reason, and others as they are."""
    found = _NCCL_REASON.search(text)
    return f"{gist(found[1])} ({gist(text).strip()})" if found else text


def headline(text: str) -> str:
    """Return the `gist` of an error, with NCCL's reason, which torch puts on a later line."""
    return with_reason_first(text) if _NCCL_REASON.search(text) else gist(text)


def device_error(error: BaseException) -> BaseException | None:
    """Return the GPU error or out-of-memory error that `error` is, or was raised from."""
    for link in chain_of(error, with_handled=False):
        is_of_torch = isinstance(link, RuntimeError) and OF_DEVICE.search(str(link))
        if is_of_torch or isinstance(link, MemoryError):
            return link
    return None


def chain_of(error: BaseException | None, *, with_handled: bool) -> Iterator[BaseException]:
    """Yield an exception and its causes, and `with_handled` also those that were being handled."""
    seen = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        yield error
        error = error.__cause__ or (error.__context__ if with_handled else None)
