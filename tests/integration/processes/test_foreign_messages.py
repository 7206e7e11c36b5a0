"""Whoever does not belong to the job is refused at an agent's rendezvous, and does no harm."""

from __future__ import annotations

import asyncio
import pickle
import socket
from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path

import msgspec
import pytest
from torch.distributed import DistNetworkError

from everstep.elastic.rendezvous.client import RendezvousStore
from everstep.elastic.rendezvous.server import MAX_BYTES, Add, Put, RendezvousServer
from everstep.elastic.wire.client import MessageConnection
from everstep.elastic.wire.frames import HEADER, frame
from everstep.elastic.wire.signatures import CHALLENGE_BYTES, HELLO, proof_of

SECONDS = 10.0
"""Spent only by a test that fails."""
TOKEN = "of-the-job"
Proof = Callable[[bytes], bytes]


class Planted:
    """Makes a file when it is unpickled."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def __reduce__(self) -> tuple[Callable[[Path], None], tuple[Path]]:
        return Path.touch, (self._path,)


def answer(address: str, sent: bytes, proof: Proof | None) -> bytes:
    """What comes back for these bytes, after any `proof`, before the server ends the connection."""
    host, _, port = address.partition(":")
    with socket.create_connection((host, int(port)), SECONDS) as connection:
        if proof is not None:
            connection.sendall(frame(HELLO))
            with connection.makefile("rb") as file:
                sent = frame(proof(file.read(HEADER.size + CHALLENGE_BYTES)[HEADER.size :])) + sent
        connection.sendall(sent)
        received = b""
        try:
            while part := connection.recv(4096):
                received += part
        except ConnectionResetError:
            pass
        return received


def foreign(most_bytes: int, planted: bytes) -> dict[str, tuple[bytes, Proof | None]]:
    """What somebody may send, and with which proof, by what it is."""
    put = frame(encoded(Put("key", b"other")))
    proofs: list[bytes] = []

    def of_job(challenge: bytes) -> bytes:
        proofs.append(proof_of(TOKEN, challenge))
        return proofs[-1]

    return {
        "a pickle": (planted, None),
        "a pickle in a frame": (frame(planted), None),
        "a pickle of the job": (frame(planted), of_job),
        "the proof of an earlier connection": (put, lambda _: proofs[-1]),
        "another job's token": (put, partial(proof_of, "of-another")),
        "another greeting": (frame(b"hi"), None),
        "HTTP": (b"GET / HTTP/1.1\r\n\r\n", None),
        "a message that is too long": (HEADER.pack(most_bytes + 1), of_job),
        "a message of unknown type": (frame(msgspec.msgpack.encode({"type": "Exit"})), of_job),
        "no msgpack": (frame(b"\xc1"), of_job),
        "a sum of what is no number": (frame(encoded(Add("key", 1))), of_job),
    }


async def rendezvous(tmp_path: Path) -> None:
    server = RendezvousServer(TOKEN)
    address = await server.start("127.0.0.1")

    def use() -> None:
        with closing(RendezvousStore(address, SECONDS, TOKEN)) as store:
            store.set("key", b"value")
            sent = foreign(MAX_BYTES, pickle.dumps(Planted(tmp_path / "made")))
            for number, (what, message) in enumerate(sent.items(), start=1):
                assert answer(address, *message) == b"", what
                assert server.refused == number, what
            assert store.get("key") == b"value"

    await asyncio.to_thread(use)
    await server.close()


def encoded(message: msgspec.Struct) -> bytes:
    return msgspec.msgpack.encode(message)


def test_foreign_messages_are_refused_and_counted_and_others_are_answered(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def bounded() -> None:
        await asyncio.wait_for(rendezvous(tmp_path), SECONDS)

    asyncio.run(bounded())
    assert not (tmp_path / "made").exists()
    assert len(caplog.records) == 1, "one line, whoever sends how much"


def test_a_program_that_took_the_port_of_an_agent_is_not_believed() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = f"127.0.0.1:{server.getsockname()[1]}"
        with closing(RendezvousStore(address, SECONDS, TOKEN)) as store:
            connection, _ = server.accept()
            with connection:
                connection.sendall(b"HTTP/1.1 400 Bad Request")
                with pytest.raises(DistNetworkError, match=r"not an everstep agent: .* 1,213,"):
                    store.get("key")


def test_a_reset_connection_is_reported_as_closed_by_the_agent() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = f"127.0.0.1:{server.getsockname()[1]}"
        with closing(MessageConnection(address, TOKEN, SECONDS)) as client:
            connection, _ = server.accept()
            with connection:
                # The rest of the greeting stays unread, so closing resets the connection.
                connection.recv(1)
            # The first request sees the reset, and the second a broken pipe.
            for _ in range(2):
                with pytest.raises(ConnectionError, match="the agent closed the connection"):
                    client.ask(Put("key", b""))
