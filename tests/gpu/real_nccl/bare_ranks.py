"""Ranks without Megatron or a worker, which a test orders to create groups, stop and settle."""

import asyncio
import gc
import multiprocessing
import os
import threading
from types import SimpleNamespace

import torch
import torch.distributed as dist

from everstep.elastic.linux.system_calls import end_with
from everstep.elastic.protocol.messages import Quiesce
from everstep.elastic.protocol.topology import Member
from everstep.elastic.rendezvous.server import RendezvousServer
from everstep.health.events import DeviceId
from everstep.ntp.layout.coordinate import Coordinate
from everstep.trainer.features.in_place.communicators import keeper, teardown
from everstep.trainer.rank.worlds import serve_store
from tests.emulator.forking import call

HOST, TOKEN = "127.0.0.1", "token"
GROUPS = {}
"""In a rank, its process groups by description."""
IS_OLDEST_TORCH = torch.__version__ < "2.8"
IS_NEW_TORCH = torch.__version__ >= "2.15"
IS_NCCL2 = os.environ.get("TORCH_DIST_USE_NCCL2", "1" if IS_NEW_TORCH else "0") == "1"
IS_EAGER = IS_NCCL2 and IS_NEW_TORCH
"""Whether a group connects when it is created."""
_OWN = SimpleNamespace(orders=None)


class GaveUp(Exception):
    """The outcome of whatever a process was doing when it asked to be replaced."""


def play(scenario, *arguments):
    """Call `scenario` with a new `Job`."""
    call(_play, scenario, arguments, gpus=5)


def _play(scenario, arguments):
    # A busy machine must not decide what is kept.
    teardown.ANSWER_SECONDS = teardown.DRAIN_SECONDS = teardown.CONNECT_SECONDS = 600
    gc.freeze()
    scenario(Job(processes=5), *arguments)


class Process:
    """It calls functions in its training thread, and stops in another."""

    def __init__(self, gpu):
        self.member = Member(DeviceId(0, gpu), 1)
        (self._orders, orders), (self.link, link) = multiprocessing.Pipe(), multiprocessing.Pipe()
        parent, self._pid = os.getpid(), os.fork()
        if self._pid == 0:
            try:
                end_with(parent)
                _OWN.orders, os.environ["LOCAL_RANK"] = orders, str(gpu)
                torch.cuda.set_device(gpu)
                threading.Thread(target=_listen, args=[link], daemon=True).start()
                _train(orders)
            finally:
                os._exit(1)
        orders.close()

    def start(self, function, *arguments):
        self._orders.send((function, arguments))

    def outcome(self):
        """What the function has returned or raised. Raises EOFError if the process has died."""
        assert self._orders.poll(60), f"{self.member} hangs"
        return self._orders.recv()

    def run(self, function, *args):
        return together([self], function, *args)[0]

    def kill(self):
        os.kill(self._pid, 9)
        os.waitpid(self._pid, 0)


def together(processes, function, *args):
    for process in processes:
        process.start(function, *args)
    outcomes = [process.outcome() for process in processes]
    assert not any(isinstance(it, BaseException) for it in outcomes), outcomes
    return outcomes


class Job:
    """An agent's rendezvous store, and a TCPStore that ends with each generation."""

    def __init__(self, processes):
        self.processes = [Process(gpu) for gpu in range(processes)]
        loop, self._generation = asyncio.new_event_loop(), 0
        self._agent = loop.run_until_complete(RendezvousServer(TOKEN).start(HOST))
        threading.Thread(target=loop.run_forever, daemon=True).start()

    def begin(self, world, groups, shrunk_at=None):
        """Let the processes `world` create `groups`. Returns how many are kept and connected."""
        self._generation += 1
        self._store, members = serve_store(HOST), [it.member for it in world]
        arguments = self._generation, members, self._agent, self._store.port, groups, shrunk_at
        counts = together(world, _begin, *arguments)
        self.reasons = {it.why_not_more for it in counts} - {""}
        return sum(it.kept for it in counts), sum(it.new for it in counts)

    def stop(self, survivors, lost=(), **kwargs):
        quiesce = Quiesce(self._generation + 1, True, tuple(it.member for it in lost), "", **kwargs)
        for process in survivors:
            process.link.send(quiesce)
            process.link.recv()


def _train(orders):
    while True:
        function, arguments = orders.recv()
        try:
            orders.send(function(*arguments))
        except BaseException as error:
            orders.send(Exception(f"{type(error).__name__}: {error}"))


def _give_up(why):
    _OWN.orders.send(GaveUp(why))
    threading.Event().wait()


def _listen(link):
    while True:
        link.send(keeper.stop(link.recv()))


def _begin(generation, members, agent, port, groups, shrunk_at):
    rank = [it.device.index for it in members].index(torch.cuda.current_device())
    plan = SimpleNamespace(
        generation=generation,
        rendezvous=agent,
        megatron=SimpleNamespace(shrunk_at=shrunk_at),
        full_tp_replicas=range(len(members)),
        rows=[[(Coordinate(replica, 0, 0), it)] for replica, it in enumerate(members)],
        rank_in_world=lambda place: place.replica,
    )
    assignment = SimpleNamespace(
        plan=plan,
        place=Coordinate(rank, 0, 0),
        guest=None,
        config=SimpleNamespace(
            megatron=SimpleNamespace(deterministic=False), script=SimpleNamespace(arguments=())
        ),
        spec=SimpleNamespace(token=TOKEN, rendezvous=agent),
        megatron=SimpleNamespace(in_place=generation > 1, rendezvous={0: agent}),
    )
    os.environ.update(MASTER_ADDR=HOST, MASTER_PORT=str(port), GLOO_SOCKET_IFNAME="lo")
    os.environ.update(TORCHELASTIC_USE_AGENT_STORE="True")
    GROUPS.clear()
    keeper.begin(assignment, lambda: int(os.environ["LOCAL_RANK"]), _give_up)
    dist.init_process_group("nccl", rank=rank, world_size=len(members))
    GROUPS["world"] = dist.group.WORLD
    for name, partition in groups.items():
        for ranks in partition:
            group = dist.new_group(
                ranks, backend="gloo" if name == "gloo" else None, group_desc=name
            )
            if rank in ranks:
                GROUPS[name] = group
    keeper.evict()
    return keeper.counts()
