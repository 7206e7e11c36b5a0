"""A Slurm job knows its nodes, by which it recognizes those that could replace them."""

from unittest.mock import MagicMock

from everstep.elastic.allocation import slurm
from everstep.elastic.allocation.slurm_job import SlurmJob


def test_job_asks_for_its_hosts_again_after_scontrol_has_failed(tmp_path, monkeypatch):
    environment = {"SLURM_JOB_ID": "1", "SLURM_STEP_NUM_NODES": "1", "SLURM_STEP_NODELIST": "n0"}
    job = SlurmJob(environment, tmp_path, MagicMock())
    monkeypatch.setattr(slurm, "ask", MagicMock(side_effect=[None, "n0\n"]))
    assert not job._hosts
    assert job._hosts == {"n0"}
