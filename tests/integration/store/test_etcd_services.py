"""A client of the Helm chart's etcd uses the members' fixed addresses while they exist."""

import asyncio
import os
import socket
from pathlib import Path

import pytest
from backends import run, until
from proxy import Proxy

from everstep.elastic.config.store import StoreConfig
from everstep.elastic.launch import serve
from everstep.elastic.store import etcd_client
from everstep.elastic.store.etcd import EtcdStore
from everstep.elastic.store.etcd_access import read_access
from everstep.elastic.store.etcd_services import VARIABLE

CONFIG = StoreConfig(endpoints=("localhost:2379",))


@pytest.fixture
def dns(monkeypatch):
    """The addresses that Python finds for each host:port. gRPC has a resolver of its own."""
    known = {}

    def look_up(host, port, **_):
        if host not in known:
            raise socket.gaierror
        family = socket.AF_INET6 if ":" in known[host] else socket.AF_INET
        return [(family, socket.SOCK_STREAM, 0, "", (known[host], port))]

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    monkeypatch.setenv(VARIABLE, "localhost:2379=a,b")
    return known


def test_only_the_etcd_that_the_variable_names_gets_its_addresses(dns):
    dns.update(a="::1", b="::1")
    assert read_access(CONFIG).addresses == ("[::1]:2379",) * 2
    assert read_access(StoreConfig(endpoints=("other:2379",))).addresses == ()


def test_addresses_outlast_an_outage_of_dns_but_not_their_services(dns):
    dns.update(a="127.0.0.2")
    unresolved = read_access(CONFIG)
    dns.update(b="127.0.0.3")
    access = unresolved.renewed()
    assert (unresolved.addresses, access.addresses) == ((), ("127.0.0.2:2379", "127.0.0.3:2379"))
    dns.clear()
    assert access.renewed() is None
    dns.update(localhost="127.0.0.1")
    assert access.renewed() == unresolved


def test_a_lease_survives_the_loss_of_the_services_in_a_rollback(etcd, prefix, dns, monkeypatch):
    port = int(etcd.endpoint.rpartition(":")[2])
    monkeypatch.setenv(VARIABLE, f"localhost:{port}=a")
    dns.update(a="127.0.0.2", localhost="127.0.0.1")

    async def main():
        async with Proxy(etcd.endpoint, "127.0.0.2", port) as service:
            access = read_access(StoreConfig(endpoints=(f"localhost:{port}",)))
            assert access.addresses == (service.endpoint,)
            store = await EtcdStore.connect(access, prefix)
            await store.put("/held", b"yes", await store.lease(6))
            del dns["a"]
        longer = await store.lease(7)
        await store.put("/longer", b"", longer)
        changes = store.watch("/")
        await longer.abandon()
        assert await until(changes, "/longer") == []
        assert await store.get("/held") == b"yes"
        await store.close()

    run(main())


@pytest.mark.parametrize(("seconds", "says"), [(600, "pods to start"), (0, "kubectl get pods,pvc")])
def test_a_first_install_raises_an_alarm_only_if_etcd_is_late(
    dns, monkeypatch, caplog, seconds, says
):
    async def wait(port):
        told = asyncio.Queue()
        config = StoreConfig(endpoints=(f"localhost:{port}",))
        reaching = serve.reached(config, Path(os.devnull), told.put_nowait)
        waiting = asyncio.create_task(reaching.__aenter__())
        line = await told.get()
        waiting.cancel()
        await asyncio.gather(waiting, return_exceptions=True)
        return line

    dns.update(a="127.0.0.1")
    monkeypatch.setattr(serve, "CHART_ETCD_SECONDS", seconds)
    monkeypatch.setattr(etcd_client, "STARTING_SECONDS", 0.0)
    monkeypatch.setattr(EtcdStore.connect.__func__, "__defaults__", ("", 0.3))
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        port = refusing.getsockname()[1]
        monkeypatch.setenv(VARIABLE, f"localhost:{port}=a")
        assert says in asyncio.run(wait(port))
    assert not caplog.messages


def test_a_call_that_was_given_up_leaves_no_traceback_for_the_next_event_loop(caplog):
    stores = []

    async def give_up(port):
        stores.append(EtcdStore(read_access(StoreConfig(endpoints=(f"127.0.0.1:{port}",))), ""))
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(stores[-1].get("/key"), 0.002)
        await stores[-1].close()

    with socket.create_server(("127.0.0.1", 0)) as silent:
        for _ in range(500):
            asyncio.run(give_up(silent.getsockname()[1]))
    assert not caplog.messages
