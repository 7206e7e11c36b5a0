"""The client's handling of an etcd that is full, partitioned or of a newer version."""

from __future__ import annotations

import asyncio
import select
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import grpc.aio
import pytest
from backends import EtcdBackend, run
from etcd3aio._protobuf import rpc_pb2 as messages
from etcd_users import etcd_with_users, password
from proxy import Proxy

from everstep.elastic.store.etcd_access import EtcdAccess
from everstep.elastic.store.etcd_api import RANGE, TXN, under
from everstep.elastic.store.etcd_client import EtcdCalls, call_metadata
from everstep.elastic.store.etcd_lease import grant_lease
from everstep.elastic.store.port import StoreRefused
from everstep.elastic.store.private_etcd import PrivateEtcd
from tests.integration.store.servers import etcd_members


@asynccontextmanager
async def calling(access: EtcdAccess) -> AsyncIterator[EtcdCalls]:
    calls = EtcdCalls(access)
    try:
        await calls.ask(RANGE, key=b"/")
        yield calls
    finally:
        await calls.close()


class NewerEtcd(grpc.GenericRpcHandler):
    """Passes calls on to a real etcd, and adds two answers of 3.6.9: the token of a renewal is
    checked, and a learner refuses with FAILED_PRECONDITION."""

    def __init__(self, real: grpc.aio.Channel) -> None:
        self._real = real
        self.calls_as_learner = 0
        self.ended_tokens: set[str] = set()
        self.renewed_with: asyncio.Queue[str] = asyncio.Queue()

    def service(self, details: Any) -> Any:
        token = dict(details.invocation_metadata).get("token")

        async def answer(request: bytes, context: Any) -> bytes:
            if self.calls_as_learner:
                self.calls_as_learner -= 1
                await context.abort(
                    grpc.StatusCode.FAILED_PRECONDITION, "etcdserver: rpc not supported for learner"
                )
            if details.method.endswith("LeaseKeepAlive"):
                if token is None:
                    await context.abort(
                        grpc.StatusCode.INVALID_ARGUMENT, "etcdserver: user name is empty"
                    )
                if token in self.ended_tokens:
                    await context.abort(
                        grpc.StatusCode.UNAUTHENTICATED, "etcdserver: invalid auth token"
                    )
                self.renewed_with.put_nowait(token)
            return await self._real.unary_unary(details.method)(
                request, metadata=[("token", token)] if token else None
            )

        return grpc.unary_unary_rpc_method_handler(answer)


@asynccontextmanager
async def newer(etcd: PrivateEtcd) -> AsyncIterator[tuple[NewerEtcd, str]]:
    async with EtcdAccess((etcd.endpoint,)).channel() as real:
        member = NewerEtcd(real)
        server = grpc.aio.server(handlers=[member])
        port = server.add_insecure_port("127.0.0.1:0")
        await server.start()
        try:
            yield member, f"127.0.0.1:{port}"
        finally:
            await server.stop(None)


def test_a_renewal_has_a_token_and_gets_another_when_that_ends(tmp_path: Path) -> None:
    async def main() -> None:
        async with etcd_with_users(tmp_path, {}) as etcd, newer(etcd) as (member, endpoint):
            access = EtcdAccess((endpoint,), "root", password("root"))
            async with calling(access) as calls:
                lease = await grant_lease(calls, access, 3.0)
                granted_until = lease.lasts_until
                member.ended_tokens.add(await member.renewed_with.get())
                assert await member.renewed_with.get() != calls.token
                assert lease.lasts_until > granted_until
                await lease.abandon()

    run(main())


def test_a_call_that_a_learner_refuses_is_made_again(etcd: PrivateEtcd, prefix: str) -> None:
    async def main() -> None:
        async with newer(etcd) as (member, endpoint), calling(EtcdAccess((endpoint,))) as calls:
            member.calls_as_learner = 2
            _, repeated = await calls.ask(RANGE, key=prefix.encode())
            assert repeated and member.calls_as_learner == 0

    run(main())


def test_a_request_that_is_too_large_is_refused_with_the_remedy(tmp_path: Path) -> None:
    async def main() -> None:
        async with EtcdBackend(EtcdAccess(tuple(members)), "").client() as store:
            # etcd refuses the first itself; its gRPC server refuses the second.
            for size in (1_700_000, 3_000_000):
                with pytest.raises(StoreRefused, match="larger --max-request-bytes"):
                    await store.put("/plan", bytes(size))

    with etcd_members(tmp_path, 1) as members:
        run(main())


def test_a_full_etcd_is_named_and_waited_for(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def main() -> None:
        access = EtcdAccess(tuple(members))
        async with calling(access) as calls, access.channel() as channel:
            alarm = channel.unary_unary(
                "/etcdserverpb.Maintenance/Alarm", messages.AlarmRequest.SerializeToString
            )
            await alarm(messages.AlarmRequest(action="ACTIVATE", memberID=1, alarm="NOSPACE"))
            put = {"request_put": {"key": b"/a", "value": b"x"}}
            putting = asyncio.create_task(calls.ask(TXN, success=[put]))
            while "alarm disarm" not in caplog.text:
                assert not (await RANGE.on(channel)({"key": b"/a"})).kvs
            await alarm(messages.AlarmRequest(action="DEACTIVATE", memberID=1, alarm="NOSPACE"))
            await putting
            assert (await RANGE.on(channel)({"key": b"/a"})).kvs[0].value == b"x"

    with etcd_members(tmp_path, 1) as members:
        run(main())


def test_loopback_is_not_reached_through_a_proxy(
    etcd_backend: EtcdBackend, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        async with etcd_backend.client() as store:
            assert await store.get("/a") is None

    with socket.create_server(("127.0.0.1", 0)) as proxy:
        for name in ("grpc_proxy", "https_proxy", "no_grpc_proxy", "no_proxy"):
            monkeypatch.delenv(name, raising=False)
        monkeypatch.setenv("http_proxy", f"http://127.0.0.1:{proxy.getsockname()[1]}")
        run(main())
        assert select.select([proxy], [], [], 0)[0] == []


@pytest.mark.chaos
def test_a_member_without_the_others_ends_watches_and_refuses_calls(tmp_path: Path) -> None:
    async def main() -> None:
        alone, *others = members
        async with calling(EtcdAccess((alone,))) as calls:
            stream = calls.stream(under("/a"), 0)
            assert (await anext(stream)).created
            for other in others:
                members[other].kill()
            with pytest.raises(grpc.aio.AioRpcError, match="no leader"):
                await anext(stream)
            with pytest.raises(grpc.aio.AioRpcError, match="no leader"):
                await RANGE.on(calls._channel)({"key": b"/a"}, metadata=call_metadata(None))

    with etcd_members(tmp_path, 3) as members:
        run(main())


@pytest.mark.chaos
def test_a_quiet_watch_notices_a_dead_connection(etcd: PrivateEtcd) -> None:
    async def main() -> None:
        async with Proxy(etcd.endpoint) as line, calling(EtcdAccess((line.endpoint,))) as calls:
            stream = calls.stream(under("/a"), 0)
            assert (await anext(stream)).created
            waiting = asyncio.ensure_future(anext(stream))
            ended, _ = await asyncio.wait([waiting], timeout=26)
            assert not ended, "etcd bears four pings, of which gRPC would send only two"
            line.hold_answers()
            with pytest.raises(grpc.aio.AioRpcError, match="UNAVAILABLE"):
                await asyncio.wait_for(waiting, 11)

    asyncio.run(asyncio.wait_for(main(), 60))
