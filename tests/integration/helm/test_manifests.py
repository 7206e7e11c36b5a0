"""The manifests next to the chart, validated against the schemas that their projects publish."""

from pathlib import Path

import yaml
from charts import DRY_RUN, validate
from kubeflow_trainer_api import models
from typer.main import get_command

from everstep.elastic.allocation.torchrun import of_variables
from everstep.trainer.cli.main import app
from everstep.trainer.config.file import load_settings


def manifest(name):
    return yaml.safe_load(Path(f"deploy/kubernetes/{name}.yaml").read_text())


def test_kubeflow_knows_every_field():
    for found in manifest("runtime"), manifest("trainjob"):
        model = getattr(models, f"TrainerV1alpha1{found['kind']}")

        def within(ours, theirs):
            if isinstance(ours, dict):
                return all(within(value, theirs[name]) for name, value in ours.items())
            return all(map(within, ours, theirs)) if isinstance(ours, list) else ours == theirs

        assert within(found, model.from_dict(found).to_dict())


def test_both_job_sets_are_valid_and_start_an_agent():
    own = manifest("jobset")
    for found in own | manifest("runtime")["spec"]["template"], own:
        validate(found, "1.34")
        job = found["spec"]["replicatedJobs"][0]["template"]["spec"]
        (node,) = job["template"]["spec"]["containers"]
        _, name, *words = node["command"] + node["args"]
        options = get_command(app).commands[name].make_context(name, words).params
        assert options["torchrun"]
        load_settings(DRY_RUN["job"], "job.yaml", options["overrides"])
    variables = {each["name"]: each.get("value", "0") for each in node["env"]}
    assert of_variables(variables, 8).nodes == job["completions"] == job["parallelism"]


def test_a_train_job_fails_like_the_job_set_and_neither_changes_the_volumes_owner():
    job_set, train_job = (
        found["spec"]["replicatedJobs"][0]["template"]["spec"]
        for found in (manifest("jobset"), manifest("runtime")["spec"]["template"])
    )
    assert job_set["podFailurePolicy"] == train_job["podFailurePolicy"]
    for job in job_set, train_job:
        assert "fsGroup" not in job["template"]["spec"]["securityContext"]
