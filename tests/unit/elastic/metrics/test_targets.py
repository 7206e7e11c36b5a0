"""The list of targets for Prometheus in a run directory."""

import asyncio
import json
import socket
from types import SimpleNamespace
from urllib.error import HTTPError
from urllib.parse import urlencode
from urllib.request import urlopen

import pytest

from everstep.elastic.config.metrics import MetricsConfig
from everstep.elastic.launch.metrics import ProcessMetrics
from everstep.elastic.metrics.targets import write_target
from tests.e2e.monitoring.servers import HERE, free_ports
from tests.e2e.torchrun.jobs import until


@pytest.mark.parametrize(
    ("address", "host"), [("0.0.0.0", socket.gethostname()), ("::1", "[::1]"), (HERE, HERE)]
)
def test_a_process_replaces_the_target_of_its_predecessor(tmp_path, address, host):
    write_target(tmp_path, "agent3", "agent", "earlier", 9401)
    write_target(tmp_path, "agent3", "agent", address, 9401)
    (path,) = tmp_path.glob("prometheus/*")
    assert json.loads(path.read_text())[0]["targets"] == [f"{host}:9401"]


def test_the_next_run_on_a_port_does_not_answer_for_the_earlier_one(tmp_path):
    (port,) = free_ports(1)

    def scrape(run_dir):
        path = run_dir / "prometheus/agent0.json"
        until(path.exists)
        (group,) = json.loads(path.read_text())
        query = urlencode({"run": group["labels"]["__param_run"]})
        with urlopen(f"http://{group['targets'][0]}/metrics?{query}") as answer:
            return answer.status

    async def serve(run_dir, scraped):
        metrics = MetricsConfig(address=HERE)
        run = SimpleNamespace(run_dir=run_dir, logs=run_dir, metrics=metrics)
        async with ProcessMetrics(run, port, "agent0").served(lambda: 0.0):
            return await asyncio.to_thread(scrape, scraped)

    first = tmp_path / "lr=1e+3 & more"
    assert asyncio.run(serve(first, first)) == 200
    with pytest.raises(HTTPError, match="Gone") as refusal:
        asyncio.run(serve(tmp_path / "second", first))
    refusal.value.close()
