"""Users and certificates: who may, may, also when tokens end; who may not is told why."""

from __future__ import annotations

import asyncio
import shutil
import socket
import subprocess
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import replace
from pathlib import Path

import grpc.aio
import pytest
from backends import first, run
from certificates import make_certificates
from etcd3aio import PermissionType
from etcd3aio.auth import AuthService
from etcd_users import etcd_with_users, password

from everstep.elastic.config.store import StoreConfig
from everstep.elastic.store.etcd import EtcdStore
from everstep.elastic.store.etcd_access import EtcdAccess, read_access
from everstep.elastic.store.port import Guard, Store, StoreRefused, StoreUnavailable
from everstep.elastic.store.private_etcd import PrivateEtcd, find_etcd

PREFIX = "/team-a"
needs_openssl = pytest.mark.skipif(
    shutil.which("openssl") is None, reason="openssl makes the certificates"
)


@asynccontextmanager
async def connect(access: EtcdAccess, prefix: str = PREFIX) -> AsyncIterator[Store]:
    store = await EtcdStore.connect(access, prefix)
    try:
        yield store
    finally:
        await store.close()


async def forget_token(etcd: PrivateEtcd) -> None:
    """A new password, though it is the old one, ends the user's tokens."""
    async with grpc.aio.insecure_channel(etcd.endpoint) as channel:
        auth = AuthService(channel)
        auth.set_token((await auth.authenticate("root", password("root"))).token)
        await auth.user_change_password("trainer", password("trainer"))


def test_a_user_whose_token_etcd_does_not_know_any_more_gets_another(tmp_path: Path) -> None:
    async def main() -> None:
        rights = {"trainer": {f"{PREFIX}/": PermissionType.READWRITE}}
        async with etcd_with_users(tmp_path, rights) as etcd:
            access = EtcdAccess((etcd.endpoint,), "trainer", password("trainer"))
            async with connect(access) as store:
                lease = await store.lease(5.0)
                guard = Guard("/leader", await store.create("/leader", b"me", lease))
                changes = store.watch("/w/")
                await store.put("/w/a", b"1")
                await first(changes, 1)
                await forget_token(etcd)
                waiting = asyncio.create_task(first(changes, 2))
                etcd.kill()
                await etcd.start()
                await store.put("/w/a", b"2", guard=guard)
                await store.put("/w/a", b"3", guard=guard)
                assert [change.value for change in await waiting] == [b"2", b"3"]

            with pytest.raises(StoreRefused, match="permission denied"):
                async with connect(access, "/team-b"):
                    pass
            with pytest.raises(StoreRefused, match=r"store\.user and its password"):
                async with connect(replace(access, password="guess")):
                    pass
            with pytest.raises(StoreRefused, match=r"set store\.user"):
                async with connect(EtcdAccess((etcd.endpoint,))):
                    pass

    run(main())


def free_ports() -> list[int]:
    with (
        socket.create_server(("127.0.0.1", 0)) as one,
        socket.create_server(("127.0.0.1", 0)) as two,
    ):
        return [each.getsockname()[1] for each in (one, two)]


@contextmanager
def etcd_with_tls(where: Path, ports: list[int]) -> Iterator[str]:
    """host:port of an etcd that talks only to clients with a certificate."""
    endpoint = f"127.0.0.1:{ports[0]}"
    command = [
        str(find_etcd()),
        f"--data-dir={where / 'data'}",
        f"--listen-client-urls=https://{endpoint}",
        f"--advertise-client-urls=https://{endpoint}",
        f"--listen-peer-urls=http://127.0.0.1:{ports[1]}",
        f"--cert-file={where / 'server.pem'}",
        f"--key-file={where / 'server.key'}",
        f"--trusted-ca-file={where / 'ca.pem'}",
        "--client-cert-auth",
    ]
    with (where / "etcd.log").open("wb") as log:
        process = subprocess.Popen(command, stdout=log, stderr=log)
    try:
        yield endpoint
    finally:
        process.kill()
        process.wait()


def with_certificates(where: Path, endpoint: str) -> EtcdAccess:
    return read_access(
        StoreConfig(
            kind="etcd",
            endpoints=(endpoint,),
            ca=where / "ca.pem",
            cert=where / "client.pem",
            key=where / "client.key",
        )
    )


@needs_openssl
def test_certificates_of_another_authority_are_used_once_they_are_there(tmp_path: Path) -> None:
    async def main() -> None:
        make_certificates(tmp_path)
        ports = free_ports()
        with etcd_with_tls(tmp_path, ports) as endpoint:
            store = await EtcdStore.connect(with_certificates(tmp_path, endpoint))
            lease = await store.lease(5.0)
            await store.put("/a", b"before", lease)
            changes = store.watch("/")
            await store.put("/a", b"still", lease)
            assert [change.value for change in await first(changes, 1)] == [b"still"]
        make_certificates(tmp_path)
        with etcd_with_tls(tmp_path, ports):
            await store.put("/a", b"after", lease)
            assert [change.value for change in await first(changes, 1)] == [b"after"]
            held = lease.lasts_until
            while lease.lasts_until == held:
                assert await store.get("/a") == b"after", "it is renewed too"
            await store.close()

    run(main())


@needs_openssl
def test_tls_with_certificates_of_both_sides(tmp_path: Path) -> None:
    async def main() -> None:
        make_certificates(tmp_path)
        with etcd_with_tls(tmp_path, free_ports()) as endpoint:
            access = replace(with_certificates(tmp_path, endpoint), source=None)
            async with connect(access) as store:
                changes = store.watch("/")
                lease = await store.lease(2.0)
                await store.put("/a", b"x", lease)
                assert [change.value for change in await first(changes, 1)] == [b"x"]
                await lease.revoke()
                assert [change.value for change in await first(changes, 1)] == [None]
            for wrong in (
                replace(access, certificate=None, key=None),
                replace(access, authority=None),
                replace(access, server_name="somebody.else"),
            ):
                with pytest.raises(StoreUnavailable):
                    await EtcdStore.connect(wrong, timeout_seconds=0.5)

    run(main())
