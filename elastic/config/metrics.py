"""The `metrics` section: the HTTP endpoints for Prometheus."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Self

from pydantic import Field, model_validator

from everstep.elastic.config.base import Settings, Text

Port = Annotated[int, Field(ge=0, le=65535)]


class MetricsConfig(Settings):
    """The job's HTTP endpoints: /metrics, /healthz and /readyz."""

    port: Port = 0
    """Port on which each controller serves Prometheus metrics, or 0 for none. `everstep run` serves
    the agents' metrics on this port too.

    `/healthz` answers while the process is alive, unless it is an agent that has left the job for
    lack of usable GPUs. `/readyz` answers once the process is working. An agent is ready from the
    time its workers can train, until the job ends or no GPU is usable. When a job ends, `/metrics`
    stays up until a regular scraper has read it once more."""
    agent_port: Port = 0
    """Port on which each agent of a multi-node job serves Prometheus metrics, or 0 for none. In a
    single-machine run with etcd, the agent of node n listens on this port plus n."""
    address: Text = "0.0.0.0"
    """Address on which the metrics endpoints listen. Use 127.0.0.1 to accept only local
    connections."""
    cert: Path | None = None
    """PEM file of the server certificate. If it is set, the metrics endpoints use TLS. You can
    replace the file while the job runs."""
    key: Path | None = None
    """PEM file of the private key of metrics.cert."""
    client_ca: Path | None = None
    """PEM file of the certificate authority whose clients may read the metrics. If null, anyone may
    read them. A change of the file takes effect only after a restart."""

    @model_validator(mode="after")
    def _settings_fit_together(self) -> Self:
        if (self.cert is None) != (self.key is None):
            raise ValueError(
                "TLS needs a certificate and its key. Set metrics.cert and metrics.key."
            )
        if self.client_ca is not None and self.cert is None:
            raise ValueError(
                "metrics.client_ca has no effect without TLS. Set metrics.cert and metrics.key."
            )
        return self
