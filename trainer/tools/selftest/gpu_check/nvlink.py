"""Checks the NVLink domains that everstep reads, and a TP group that moves to a spare node."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from dataclasses import replace
from importlib.util import find_spec
from xml.etree import ElementTree

from everstep.health.hardware_probe import ProbeAbsent
from everstep.health.probes.nvml import nvlink_domain
from everstep.trainer.tools.selftest.commands import read_lines
from everstep.trainer.tools.selftest.gpu_check import launchers, remedies
from everstep.trainer.tools.selftest.gpu_check.session import Row, Session, needs, promise

LOSS = "- {at_step: 3, phase: backward, target: {replica: 0, slot: 0}, kind: sigkill}"


def domains(session: Session) -> Iterator[Row]:
    """Compare each GPU's NVLink domain with the cluster UUID and clique that nvidia-smi shows."""
    if session.machine.is_emulated:
        yield needs("a real GPU", remedies.REAL_GPUS)
        return
    if not find_spec("pynvml"):
        yield needs("nvidia-ml-py", "Run `python -m pip install nvidia-ml-py` in this environment.")
        return
    shown = subprocess.check_output(["nvidia-smi", "-q", "-x"], timeout=session.limit_seconds)
    theirs = {}
    for gpu in ElementTree.fromstring(shown).iter("gpu"):
        cluster, clique = (gpu.findtext(f"fabric/{tag}", "") for tag in ("clusterUuid", "cliqueId"))
        has_cluster = clique.isdecimal() and cluster.strip("0-")
        theirs[gpu.findtext("uuid", "")] = f"{cluster}.{clique}" if has_cluster else ""
    try:
        ours = {uuid: nvlink_domain(uuid) for uuid in theirs}
    except ProbeAbsent as error:
        yield promise("NVML names the domain", False, str(error))
        return
    names = ", ".join(sorted({name or "this host" for name in ours.values()}))
    yield promise("the domain is the one that nvidia-smi shows", ours == theirs, names)


def spare_node(session: Session) -> Iterator[Row]:
    """Treat four GPUs as two nodes, and take a GPU from a TP2 job, with Userbuffers if possible."""
    folder = session.folder / "spare-node"
    faults = session.folder / "spare-node.yaml"
    faults.write_text(LOSS)
    options = "--nnodes=2", "--set=cluster.spare_devices=2", f"--faults={faults}"
    launcher = replace(
        launchers.EVERSTEP,
        arguments=lambda folder: (*launchers.EVERSTEP.arguments(folder), *options),
        # Multicast would need an NVSwitch.
        environment={"UB_SKIPMC": "1"},
    )
    overlaps = launchers.has_engine() and not (session.machine.is_emulated or session.shares_gpus)
    model = (
        f"{launchers.LARGE} --sequence-parallel --tp-comm-overlap" if overlaps else launchers.TINY
    )
    flags = model, "--tensor-model-parallel-size 2 --train-iters 6"
    launchers.run(launcher, folder, 2, *flags, limit_seconds=session.limit_seconds)
    journal = read_lines(folder / "run/journal.jsonl")
    plans = [line for line in journal if line["event"] == "plan"]
    gpus = [str(member).partition("#")[0] for member in plans[-1]["slots"].values()]
    what = "the TP group continues on the spare node"
    if overlaps:
        what += ", with Userbuffers"
    # On NVL72, both nodes are in one domain, so the surviving rank may stay.
    has_fabric = any(line["event"] == "nvlink_domain" for line in journal)
    holds = len(plans) == 2 and (gpus == ["node1/0", "node1/1"] or has_fabric)
    yield promise(what, holds, ", ".join(gpus))
    if not overlaps:
        yield needs("four real GPUs and Transformer Engine for Userbuffers", remedies.ENGINE)
