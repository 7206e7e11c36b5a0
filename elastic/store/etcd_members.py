"""The members of a private etcd on several hosts.

Others use the same network, so members and clients know each other by one certificate, which is
its own authority. Only the job's user can read its key.
"""

from __future__ import annotations

import shutil
import socket
import subprocess
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from everstep.elastic.config.store import StoreConfig

SERVER_NAME = "everstep"


def endpoint(host: str, port: int) -> str:
    """Both as they stand in a URL."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def reserved_port(host: str) -> int:
    """A port on which etcd can listen, and which no connection takes while this process lives."""
    held = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
    held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    held.bind((host, 0))
    port: int = held.getsockname()[1]
    held.detach()
    return port


def check_programs() -> None:
    """Raises ValueError if no certificate can be made here."""
    if shutil.which("openssl") is None:
        raise ValueError(
            "the job's own etcd needs a certificate, and there is no openssl on the PATH; install "
            "it, or set store.endpoints"
        )


@dataclass(frozen=True, slots=True)
class EtcdMembers:
    """`places` are address, port for clients and port for peers, by a number of each member."""

    places: Mapping[int, tuple[str, int, int]]
    certificate: Path

    @property
    def key(self) -> Path:
        """The file with the certificate's key."""
        return self.certificate.with_suffix(".key")

    def make_certificate(self) -> None:
        """Write certificate and key. Raises OSError."""
        names = ",".join({f"IP:{host}" for host, _, _ in self.places.values()})
        # In the place of the host's own file, whose extensions may be any.
        settings = f"""
            [req]
            prompt = no
            distinguished_name = name
            x509_extensions = extensions
            [name]
            CN = {SERVER_NAME}
            [extensions]
            basicConstraints = CA:TRUE
            subjectAltName = DNS:{SERVER_NAME},{names}
        """
        self.key.touch(0o600)
        command = "openssl req -x509 -newkey rsa:2048 -nodes -days 3650 -config /dev/stdin"
        files = "-keyout", self.key, "-out", self.certificate
        made = subprocess.run(
            [*command.split(), *files], input=settings, capture_output=True, text=True, check=False
        )
        if made.returncode:
            raise OSError(f"openssl made no certificate: {made.stderr.strip()}")

    def access(self) -> StoreConfig:
        """How clients reach them."""
        return StoreConfig(
            endpoints=tuple(endpoint(host, port) for host, port, _ in self.places.values()),
            ca=self.certificate,
            cert=self.certificate,
            key=self.key,
            server_name=SERVER_NAME,
        )

    def options(self, own: int) -> dict[str, object]:
        """Those of etcd for the member `own`, but for its own addresses."""
        peers = (f"m{n}=https://{endpoint(at, port)}" for n, (at, _, port) in self.places.items())
        tls = {
            "cert-file": self.certificate,
            "key-file": self.key,
            "trusted-ca-file": self.certificate,
            "client-cert-auth": "true",
        }
        for_peers = {f"peer-{name}": value for name, value in tls.items()}
        return {"name": f"m{own}", "initial-cluster": ",".join(peers), **tls, **for_peers}
