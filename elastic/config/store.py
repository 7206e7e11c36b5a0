"""The `store` section: the key-value store through which agents and controllers coordinate."""

from __future__ import annotations

import re
from ipaddress import ip_address
from pathlib import Path
from typing import Literal, Self

from pydantic import Field, SecretStr, field_validator, model_validator

from everstep.elastic.config.base import Settings, Text
from everstep.elastic.config.paths import located


class StoreConfig(Settings):
    """Where the coordination state (plans, leases, reports) is kept."""

    kind: Literal["memory", "etcd"] = "memory"
    """Store for the job's coordination state. `memory` runs inside the launcher's process, on one
    machine. `etcd` works for any number of machines. The default is `etcd` if store.endpoints is
    set."""
    controllers: int = Field(default=2, ge=1, le=16)
    """Number of controllers that `everstep run` starts with etcd. One is the leader, and the others
    are standbys. The memory store always has one controller."""
    endpoints: tuple[Text, ...] = Field(default=(), max_length=100)
    """Members of the etcd cluster, as `host:port`. Give several IP addresses, or one name that
    resolves to all of them. If the list is empty and store.kind is `etcd`, a single-machine run
    starts a private etcd."""
    prefix: str = Field(
        default="",
        max_length=200,
        pattern=r"^(/[^/\s]+)*$",
        json_schema_extra={"patternErrorMessage": "empty, or a path such as /team-a"},
    )
    """Prefix of the job's keys in etcd, such as `/team-a`. It must begin with a slash and must not
    end with one. Without a prefix, keys begin with `/everstep/`."""
    user: Text | None = None
    """User name for etcd, if etcd requires authentication."""
    password: SecretStr | None = None
    """Password of store.user. It is omitted from the files that a run writes."""
    password_env: Text | None = None
    """Name of the environment variable that holds the password of store.user. Use it instead of
    store.password."""
    ca: Path | None = None
    """PEM file of the certificate authority that signed etcd's certificates. If it is set,
    connections to etcd use TLS."""
    cert: Path | None = None
    """PEM file of the client certificate, if etcd requires one."""
    key: Path | None = None
    """PEM file of the private key of store.cert."""
    server_name: Text | None = None
    """Name to expect in the certificates of etcd's members. It is required with TLS and several
    endpoints."""

    @field_validator("ca", "cert", "key")
    @classmethod
    def _expand_home(cls, path: Path | None) -> Path | None:
        return path and located(path)

    @field_validator("endpoints")
    @classmethod
    def _endpoints_have_ports(cls, endpoints: tuple[str, ...]) -> tuple[str, ...]:
        for endpoint in endpoints:
            if "@" in endpoint:
                raise ValueError(
                    "An endpoint must be host:port, and the text before an @ may be a password. "
                    "Use store.user and store.password_env instead."
                )
            host, _, port = endpoint.rpartition(":")
            if (
                not re.fullmatch(r"[!-.0-~]+", host)
                or not port.isdecimal()
                or not 0 < int(port) < 2**16
            ):
                raise ValueError(
                    f"{endpoint!r} is not host:port. Write it like 10.0.0.1:2379. For TLS, set "
                    "store.ca instead of writing https://."
                )
        versions = {_ip_version(endpoint) for endpoint in endpoints}
        if len(endpoints) > 1 and (None in versions or len(versions) > 1):
            raise ValueError(
                f"The {len(endpoints)} endpoints must be all IPv4 or all IPv6 addresses. Give such "
                "addresses, or one name that resolves to all members."
            )
        return endpoints

    @model_validator(mode="after")
    def _settings_fit_together(self) -> Self:
        if self.endpoints:
            self._follow(kind="etcd")
        given = [
            name for name in type(self).model_fields if getattr(self, name) not in (None, "", ())
        ]
        given = [name for name in given if name not in ("kind", "controllers")]
        if given and self.kind != "etcd":
            raise ValueError(
                f"store.{given[0]} has no effect on the memory store. Set store.kind to etcd."
            )
        if given and not self.endpoints:
            raise ValueError(
                f"store.{given[0]} has no effect on a private etcd. Set store.endpoints to use "
                "your own etcd."
            )
        if self.password is not None and self.password_env is not None:
            raise ValueError(
                "store.password and store.password_env are both set. Remove one of them."
            )
        if (self.user is None) != (self.password is None and self.password_env is None):
            raise ValueError(
                "Authentication needs both a user and a password. Set store.user and "
                "store.password_env, or neither."
            )
        if (self.cert is None) != (self.key is None) or (self.cert is not None and self.ca is None):
            raise ValueError(
                "A client certificate needs its key and the servers' certificate authority. Set "
                "store.ca, store.cert and store.key."
            )
        if self.server_name is not None and self.ca is None:
            raise ValueError("store.server_name has no effect without TLS. Set store.ca.")
        if self.ca is not None and self.server_name is None and len(self.endpoints) > 1:
            raise ValueError(
                f"TLS with {len(self.endpoints)} endpoints needs a name that all their "
                "certificates contain. Set store.server_name."
            )
        return self


def _ip_version(endpoint: str) -> int | None:
    """Return the IP version of an endpoint's address, or None for a host name."""
    try:
        return ip_address(endpoint.rpartition(":")[0].strip("[]")).version
    except ValueError:
        return None
