"""A tripwire makes its calls while another thread never lets go of the GIL."""

import subprocess
import sys

from everstep.elastic.linux.tripwire import trip

BLOCKED = """
import ctypes
from everstep.elastic.linux.tripwire import Tripwire, libc

libc.sem_init(semaphore := (ctypes.c_long * 4)(), 0, 0)
wire, with_gil = Tripwire(), ctypes.PyDLL(None)
wire.set_calls([(libc._exit, 1)])
wire.set_calls([(libc.getpid,), (libc.sem_post, ctypes.addressof(semaphore))])
print("blocked", flush=True)
with_gil.sem_wait(semaphore)
print("freed", flush=True)
input()
"""


def test_a_process_behind_a_wrapper_is_freed_and_survives_further_trips():
    wrapped = ["sh", "-c", '"$@"; exit $?', "sh", sys.executable, "-c", BLOCKED]
    with subprocess.Popen(wrapped, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout.readline() == b"blocked\n"
        for _ in range(20):
            trip(process.pid)
        assert process.stdout.readline() == b"freed\n"
        process.communicate(b"\n", timeout=60)
    assert process.returncode == 0
