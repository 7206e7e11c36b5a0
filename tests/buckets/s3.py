"""SeaweedFS on this machine, behind a relay that can take it away."""

import json
import select
import socket
import subprocess
import threading
from contextlib import ExitStack, contextmanager, suppress

import boto3
import pytest
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError

from tests.add_ons import add_on
from tests.e2e.torchrun.jobs import until

BUCKET = "checkpoints"
# Reversed, since the copy of a job's code may include this file.
ACCESS_KEY = "made-up-id-52c8e1"[::-1]
SECRET_KEY = "made-up-key-9d30b7f4"[::-1]
LOOPBACK = "127.0.0.1"


class Relay:
    """Passes connections on to `target`. In an outage, it resets them or leaves them waiting."""

    def __init__(self, target):
        self._target = target
        self._listener = socket.create_server((LOOPBACK, 0))
        self.port = self._listener.getsockname()[1]
        self.requests = 0
        self.restore()
        threading.Thread(target=self._accept, daemon=True).start()

    def fail(self, at=b"", *, hangs=False):
        """Begin an outage with the first request that has `at`."""
        self._hangs = hangs
        self._is_back = threading.Event()
        self._at = at

    def restore(self):
        self._at = None
        self.is_down = False
        with suppress(AttributeError):
            self._is_back.set()

    def close(self):
        self.restore()
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()

    def _accept(self):
        with suppress(OSError):
            while True:
                client, _ = self._listener.accept()
                threading.Thread(target=self._serve, args=[client], daemon=True).start()

    def _serve(self, client):
        with suppress(OSError), client, socket.create_connection(self._target) as server:
            for end in client, server:
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while True:
                for source in select.select([client, server], [], [])[0]:
                    data = source.recv(1 << 20)
                    if not data or (source is client and not self._passes(data)):
                        return
                    (server if source is client else client).sendall(data)

    def _passes(self, data):
        self.requests += b" HTTP/1.1\r\n" in data
        if (at := self._at) is not None and at in data:
            self.is_down = True
        return not self.is_down or (self._hangs and self._is_back.wait())


class Server:
    """`boto` reaches the server whatever the `relay` does, and without the code under test."""

    def __init__(self, port):
        self.relay = Relay((LOOPBACK, port))
        self.boto = boto3.client(
            "s3",
            endpoint_url=f"http://{LOOPBACK}:{port}",
            region_name="us-east-1",
            aws_access_key_id=ACCESS_KEY,
            aws_secret_access_key=SECRET_KEY,
            config=Config(retries={"total_max_attempts": 1}),
        )

    def profile(self):
        """The client's settings for this server, with the credentials in plain text."""
        options = {
            "base_path": BUCKET,
            "endpoint_url": f"http://{LOOPBACK}:{self.relay.port}",
            "region_name": "us-east-1",
            "retries": {"total_max_attempts": 1},
        }
        keys = {"access_key": ACCESS_KEY, "secret_key": SECRET_KEY}
        return {
            "storage_provider": {"type": "s3", "options": options},
            "credentials_provider": {"type": "S3Credentials", "options": keys},
        }

    def objects(self, prefix):
        """The content of each object under `prefix`, by the rest of its key."""
        pages = self.boto.get_paginator("list_objects_v2").paginate(Bucket=BUCKET, Prefix=prefix)
        keys = [found["Key"] for page in pages for found in page.get("Contents", [])]
        return {
            key.removeprefix(prefix): self.boto.get_object(Bucket=BUCKET, Key=key)["Body"].read()
            for key in keys
        }

    def is_ready(self):
        with suppress(BotoCoreError, ClientError):
            self.boto.create_bucket(Bucket=BUCKET)
        with suppress(BotoCoreError, ClientError):
            return self.boto.put_object(Bucket=BUCKET, Key="ready", Body=b"\n")
        return False


def _free_ports(count):
    with ExitStack() as held:
        sockets = [held.enter_context(socket.create_server((LOOPBACK, 0))) for _ in range(count)]
        return [each.getsockname()[1] for each in sockets]


@contextmanager
def running_server(folder):
    program = add_on("seaweedfs") / "bin/weed"
    if not program.exists():
        pytest.fail(f"{program} is missing. Run `make test-buckets`.")
    keys = {"accessKey": ACCESS_KEY, "secretKey": SECRET_KEY}
    user = {"name": "job", "credentials": [keys], "actions": ["Admin", "Read", "Write", "List"]}
    (folder / "users.json").write_text(json.dumps({"identities": [user]}))
    parts = "s3", "master", "volume", "filer"
    names = [f"{part}.{port}" for part in parts for port in ("port", "port.grpc")]
    ports = dict(zip(names, _free_ports(len(names)), strict=True))
    line = f"""server -dir=. -ip={LOOPBACK} -ip.bind={LOOPBACK} -s3 -s3.ip.bind={LOOPBACK}
    -s3.config=users.json -s3.port.iceberg=0 -s3.localSocket=s3.sock -filer.localSocket=filer.sock
    -master.telemetry=false -master.volumeSizeLimitMB=64 -volume.max=50 -volume.minFreeSpace=0"""
    command = [program, *line.split(), *(f"-{name}={port}" for name, port in ports.items())]
    log = folder / "weed.log"
    with log.open("w") as file, subprocess.Popen(command, cwd=folder, stderr=file) as process:
        server = Server(ports["s3.port"])
        try:
            until(lambda: process.poll() is not None or server.is_ready(), log.read_text)
            assert process.poll() is None, log.read_text()
            yield server
        finally:
            server.relay.close()
            process.kill()
