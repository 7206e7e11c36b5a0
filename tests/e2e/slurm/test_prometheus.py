"""A real Prometheus follows a job under a real Slurm, from the run directory alone."""

import shlex
import sys

import pytest

from everstep.elastic.store.job_clock import HostClocks
from tests.e2e.monitoring.panels import query_of
from tests.e2e.monitoring.servers import free_ports, scraping
from tests.e2e.slurm.batch_scripts import has_gpus
from tests.e2e.slurm.requeues import ends, start_again
from tests.e2e.torchrun.endless import EndlessJob, node_variables
from tests.e2e.torchrun.jobs import until
from tests.support.launcher import EVERSTEP

__all__ = ["has_gpus"]


@pytest.mark.chaos
def test_prometheus_follows_a_requeue_to_other_nodes(slurm, tmp_path):
    port, agent_port = free_ports(2)
    slurm.environment |= node_variables()
    job = EndlessJob(tmp_path).write(metrics={"port": port, "agent_port": agent_port})
    script = slurm(EVERSTEP, "slurm", *job.words, "-o", f"{tmp_path}/%j.out", "-N2")
    # All nodes are this host, so node n1 gets the address 127.0.0.11.
    own_address = 'exec "$@" --set metrics.address=127.0.0.1${SLURMD_NODENAME#n}'
    command = shlex.join(["bash", "-c", own_address, "-", str(EVERSTEP)])
    script = script.replace(f"{sys.executable} -m everstep", command)

    with scraping(tmp_path, (), run_dir=job.run_dir) as prometheus:

        def values(query, label):
            series = prometheus.query(query, HostClocks("").wall())
            return {each["metric"][label]: each["value"][1] for each in series}

        def await_training_on(*nodes):
            up = {f"127.0.0.1{node}:{each}": "1" for node in nodes for each in (port, agent_port)}
            until(lambda: values("up", "instance") == up, job.logs)
            until(lambda: values(query_of("Training"), "condition") == {"stepping": "1"}, job.logs)
            until(lambda: values(query_of("Iteration time"), "job"), job.logs)

        number = slurm("sbatch", "--parsable", input=script)
        await_training_on(0, 1)
        slurm("scontrol", "requeue", number)
        assert ends(slurm, job, number)[0] == "PENDING", job.logs()
        slurm("scontrol", "update", f"JobId={number}", "ExcNodeList=n0")
        start_again(slurm, number)
        await_training_on(1, 2)
        slurm(EVERSTEP, "stop", job.run_dir, "--save")
        ends(slurm, job, number)
        until(lambda: values(query_of("Training"), "condition") == {"saved": "0"}, job.logs)
