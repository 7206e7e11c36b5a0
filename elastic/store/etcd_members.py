"""The members of a private etcd cluster that spans several hosts.

Other users share the network, so members and clients authenticate each other with one self-signed
certificate. Only the job's user can read its private key.
"""

from __future__ import annotations

import re
import shutil
import socket
import subprocess
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from everstep.elastic.config.store import StoreConfig

SERVER_NAME = "everstep"
_PEM = re.compile(r"-----BEGIN [A-Z ]*?(KEY|CERTIFICATE)-----[^-]+-----END [A-Z ]+-----")


def endpoint(host: str, port: int) -> str:
    """Return host:port as written in a URL, with an IPv6 address in brackets."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def reserved_port(host: str) -> int:
    """Reserve a port for etcd, so that no other connection takes it while this process lives."""
    held = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
    held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    held.bind((host, 0))
    port: int = held.getsockname()[1]
    held.detach()
    return port


def check_programs() -> None:
    """Raise ValueError if openssl, which creates the certificate, is not on the PATH."""
    if shutil.which("openssl") is None:
        raise ValueError(
            "The job's own etcd needs a certificate, but openssl is not on the PATH. Install "
            "openssl, or set store.endpoints to use an existing etcd."
        )


@dataclass(frozen=True, slots=True)
class EtcdMembers:
    """The addresses and the shared certificate of a private etcd cluster."""

    places: Mapping[int, tuple[str, int, int]]
    """The host, client port and peer port of each member, by member number."""
    certificate: Path

    @property
    def key(self) -> Path:
        """The file with the certificate's key."""
        return self.certificate.with_suffix(".key")

    def make_certificate(self) -> None:
        """Create the self-signed certificate and its private key. Raises OSError."""
        names = ",".join({f"IP:{host}" for host, _, _ in self.places.values()})
        # This replaces the host's openssl.cnf, which could add arbitrary extensions.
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
        # A launch that was killed at this point may have left another user's key.
        self.key.unlink(missing_ok=True)
        self.key.touch(0o600)
        # All nodes wait for the key, and one for RSA can take a second.
        key = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -pkeyopt ec_param_enc:named_curve"
        command = f"openssl req -x509 {key} -nodes -days 3650 -config /dev/stdin"
        # openssl would ignore a failed write, and leave an empty file.
        files = "-keyout", "/dev/stdout"
        made = subprocess.run(
            [*command.split(), *files], input=settings, capture_output=True, text=True, check=False
        )
        if made.returncode:
            raise OSError(f"openssl could not create a certificate for etcd: {made.stderr.strip()}")
        blocks = {found[1]: f"{found[0]}\n" for found in _PEM.finditer(made.stdout)}
        self.key.write_text(blocks["KEY"])
        self.certificate.write_text(blocks["CERTIFICATE"])

    def access(self) -> StoreConfig:
        """Return the store settings with which clients connect to the etcd cluster."""
        return StoreConfig(
            endpoints=tuple(endpoint(host, port) for host, port, _ in self.places.values()),
            ca=self.certificate,
            cert=self.certificate,
            key=self.key,
            server_name=SERVER_NAME,
        )

    def options(self, own: int, certificate: Path, key: Path) -> dict[str, object]:
        """Return etcd's command-line options for member `own`, except for its own URLs.

        `certificate` and `key` are its local copies of those files.
        """
        peers = (f"m{n}=https://{endpoint(at, port)}" for n, (at, _, port) in self.places.items())
        tls = {
            "cert-file": certificate,
            "key-file": key,
            "trusted-ca-file": certificate,
            "client-cert-auth": "true",
        }
        for_peers = {f"peer-{name}": value for name, value in tls.items()}
        return {"name": f"m{own}", "initial-cluster": ",".join(peers), **tls, **for_peers}
