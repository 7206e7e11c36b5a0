"""The ports of a running job, and a client of its TCPStore that lacks the token."""

import json
import os
from contextlib import suppress
from functools import partial
from pathlib import Path

import psutil
from torch.distributed import TCPStore

from tests.gpu.stock_megatron.jobs import LOCAL_LAYERS, SMALL, TUNED
from tests.megatron.support.jobs import check_same_bits, run_job

PAGE = Path(__file__).parents[3] / "docs/security.md"
FLAGS = (SMALL, TUNED, LOCAL_LAYERS)


def listeners(launcher, assignment):
    """Yield each listening TCP socket of a job as its name in the manual, and its address."""
    addresses = {
        assignment.plan.rendezvous: "rendezvous store",
        assignment.megatron.servers[0]: "snapshot server",
        os.environ["MASTER_PORT"]: "TCPStore",
    }
    known = {int(address.rpartition(":")[2]): name for address, name in addresses.items()}
    for process in (launcher, *launcher.children(recursive=True)):
        # Helper processes and threads may end at any time.
        with suppress(psutil.NoSuchProcess):
            # gloo has one thread for each of its listeners.
            gloo = ("gloo" for name in thread_names(process) if name == "gloo_tcp_loop")
            for found in process.net_connections("tcp"):
                if found.status == psutil.CONN_LISTEN:
                    yield known.get(found.laddr.port) or next(gloo, "unknown"), found.laddr.ip


def thread_names(process):
    for thread in process.threads():
        with suppress(psutil.NoSuchProcess):
            yield psutil.Process(thread.id).name()


def list_ports_and_change_a_vote(file):
    """A patch: before its fourth ballot, rank 0 writes the job's listeners to `file`, and appends
    to the ballots without a signature."""
    from everstep.trainer.rank import worlds

    launcher, plain_join = psutil.Process(), worlds.World.__init__

    def join(world, assignment, *more):
        plain_join(world, assignment, *more)
        store = world.store
        plain_append = store.append

        def append(name, value):
            if name.startswith("vote 4/") and assignment.rank == 0 and not file.exists():
                file.write_text(json.dumps([*listeners(launcher, assignment)]))
                client = TCPStore(os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]))
                client.append(store._key(name), "exit")
                client.wait([store._key(name)])
            plain_append(name, value)

        store.append = append

    worlds.World.__init__ = join


def test_a_job_has_only_documented_ports_and_survives_a_changed_vote(stock, tmp_path):
    file = tmp_path / "listeners.json"
    job = run_job(tmp_path, *FLAGS, patches=[partial(list_ports_and_change_a_vote, file)])
    check_same_bits(job, stock(*FLAGS, ranks=2))
    assert "without the job's token" in job.entries("connection_lost")[0]["detail"]
    assert not job.entries("failure")

    found = json.loads(file.read_text())
    names = {name for name, _ in found}
    assert names == {"rendezvous store", "snapshot server", "TCPStore", "gloo"}
    assert all(f"\n| {name} |" in PAGE.read_text() for name in names)
    assert {address for name, address in found if name != "gloo"} == {"127.0.0.1"}
