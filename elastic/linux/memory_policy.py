"""The NUMA memory policy of a thread, which `numactl` sets. It needs no libnuma."""

from __future__ import annotations

import ctypes
import errno
import platform
from typing import Final, NamedTuple

from everstep.elastic.linux.system_calls import call

MPOL_DEFAULT: Final = 0
MPOL_BIND: Final = 2
MPOL_F_RELATIVE_NODES: Final = 1 << 14
MAX_NODES: Final = 1024
_MODE_BITS: Final = 0xFF
_SYSTEM_CALLS: Final = {"x86_64": {"get": 239, "set": 238}, "aarch64": {"get": 236, "set": 237}}
# The kernel uses one bit less than it is told.
_MASK_BITS: Final = ctypes.c_ulong(MAX_NODES + 1)


class MemoryPolicy(NamedTuple):
    """A `mode` of set_mempolicy(2) with its flags, and the NUMA nodes that it names."""

    mode: int = MPOL_DEFAULT
    nodes: frozenset[int] = frozenset()

    def within(self, nodes: frozenset[int]) -> MemoryPolicy:
        """Narrow this policy to `nodes`, as far as that keeps what the user has chosen."""
        if not self.nodes:
            # Like the default, this takes the nearest NUMA node with free memory.
            return MemoryPolicy(MPOL_BIND, nodes)
        if self.mode & MPOL_F_RELATIVE_NODES or self.nodes.isdisjoint(nodes):
            return self
        return MemoryPolicy(self.mode, self.nodes & nodes)

    def stays_within(self, nodes: frozenset[int]) -> bool:
        """Return whether Linux uses no other nodes, even when these are full."""
        is_bound = self.mode & (_MODE_BITS | MPOL_F_RELATIVE_NODES) == MPOL_BIND
        return is_bound and self.nodes <= nodes


def get_policy() -> MemoryPolicy:
    """Return this thread's policy. Raises OSError."""
    mode = ctypes.c_int()
    mask = ctypes.create_string_buffer(MAX_NODES // 8)
    call("syscall", _number("get"), ctypes.byref(mode), mask, _MASK_BITS, None, ctypes.c_ulong(0))
    bits = int.from_bytes(mask.raw, "little")
    return MemoryPolicy(mode.value, frozenset(it for it in range(MAX_NODES) if bits >> it & 1))


def set_policy(policy: MemoryPolicy) -> None:
    """Set this thread's policy. Raises OSError."""
    mask = sum(1 << node for node in policy.nodes).to_bytes(MAX_NODES // 8, "little")
    call("syscall", _number("set"), policy.mode, mask, _MASK_BITS)


def _number(action: str) -> int:
    machine = platform.machine()
    if machine not in _SYSTEM_CALLS:
        raise OSError(errno.ENOSYS, f"everstep cannot call it on {machine}")
    return _SYSTEM_CALLS[machine][action]
