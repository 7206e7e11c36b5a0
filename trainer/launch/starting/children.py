"""Runs a job on this machine with etcd, with one process for each controller and agent."""

from __future__ import annotations

import json
import sys

from everstep.elastic.config.store import StoreConfig
from everstep.elastic.faults.network import Network
from everstep.elastic.launch.local import RunResult
from everstep.elastic.launch.run_spec import RunSpec
from everstep.elastic.run_files.journal import Listener
from everstep.elastic.run_files.run_dir import (
    CODE_FILE,
)
from everstep.trainer.launch.exit_codes import ExitCode
from everstep.trainer.script import code_archive

PASSWORD = "EVERSTEP_STORE_PASSWORD"
"""The environment variable in which the launcher passes the store's password to its children."""


def run_on_etcd(run: RunSpec, store: StoreConfig, listener: Listener) -> RunResult:
    """Start the processes, and return how the job has ended."""
    # gRPC takes longer to import than everything that a run without etcd needs.
    from everstep.elastic.launch.process_keeper import ProcessSpec
    from everstep.elastic.launch.processes import run_processes

    password = store.password
    environment = {PASSWORD: password.get_secret_value()} if password is not None else {}
    if run.code is not None:
        # In a private network, the children have another user namespace and cannot read our memory.
        environment[code_archive.ARCHIVE] = str(run.run_dir.absolute() / CODE_FILE)
    shared = [str(run.run_dir / "config.yaml"), "--run-dir", str(run.run_dir)]
    if password is not None:
        shared += ["--set", f"store.password_env={PASSWORD}"]
    if run.faults:
        # The launcher accepted these faults, perhaps only because the run has a private etcd.
        shared += ["--faults", str(run.run_dir / "faults.yaml"), "--set", "faults.allowed=true"]

    def make_specs(endpoints: tuple[str, ...], network: Network) -> list[ProcessSpec]:
        where = ["--set", f"store.endpoints={json.dumps(endpoints)}"]

        def line(command: str, *arguments: str) -> tuple[str, ...]:
            return (sys.executable, "-m", "everstep", command, *shared, *where, *arguments)

        def agent(node: int) -> ProcessSpec:
            own = ["--node", str(node), "--host", network.address(node)]
            if first := run.metrics.agent_port:
                # Nodes that share a host cannot share a port.
                own += ["--set", f"metrics.agent_port={first + node}"]
            command = (*network.inside(node), *line("agent", *own))
            return ProcessSpec(
                f"agent{node}",
                command,
                # An uncaught exception has the code of DIFFERENT.
                frozenset(ExitCode) - {ExitCode.DIFFERENT, ExitCode.REFUSED},
            )

        # The launcher serves the job's metrics, whichever controller leads.
        silent = ("--set", "metrics.port=0")
        names = [f"controller{number}" for number in range(store.controllers)]
        return [
            *(ProcessSpec(name, line("controller", "--name", name, *silent)) for name in names),
            *(agent(node) for node in run.all_nodes),
        ]

    return run_processes(run, store, make_specs, environment, listener)
