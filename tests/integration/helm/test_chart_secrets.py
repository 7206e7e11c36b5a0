"""Nothing that the chart makes has a password: pods name the secret that has it."""

from __future__ import annotations

from typing import Any

import pytest
import yaml
from charts import EXAMPLES, SMALL, example, find, merged, objects, pods, render

from tests.e2e.kubernetes.programs import CommandFailed

SECRET = "planted-word"
EXTERNAL = {"mode": "external", "endpoints": ["10.0.0.1:2379"], "user": "run1"}


@pytest.mark.parametrize(
    "changes",
    [
        {"job": {"store": {"password": SECRET}}},
        {"etcd": {"password": SECRET}},
        {"job": {"checkpoint": {"location": f"ftp://me:{SECRET}@host/run1"}}},
    ],
)
def test_a_password_among_the_values_is_refused(changes: Any) -> None:
    with pytest.raises(CommandFailed, match=r"store|password|location") as caught:
        render(merged(SMALL, changes))
    assert SECRET not in str(caught.value)


@pytest.mark.parametrize("name", EXAMPLES)
def test_pods_get_the_password_from_a_secret_of_the_cluster(name: str) -> None:
    changes = {"etcd": EXTERNAL | {"authSecret": "login"}}
    found = objects(merged(example(name), changes))
    assert "Secret" not in {each["kind"] for each in found}
    given = [
        variable
        for spec in pods(found)
        for container in spec["containers"]
        for variable in container.get("env", ())
        if "PASSWORD" in variable["name"]
    ]
    assert len(given) == 4, "controllers, agents, the upgrade, and the test of the release"
    for variable in given:
        assert variable["valueFrom"] == {"secretKeyRef": {"name": "login", "key": "password"}}
        assert "value" not in variable


def test_notify_command_reaches_the_job_and_its_secret_no_agent() -> None:
    command = '[ "$EVERSTEP_ROUTINE" ] || apprise -t "job: $(hostname) #1"\n'
    changes = {
        "notify": {"command": command, "secret": "pager"},
        "job": {"notify": {"timeout_seconds": 30}},
    }
    found = objects(merged(SMALL, changes))
    job = yaml.safe_load(find(found, "ConfigMap", "-job")["data"]["job.yaml"])
    assert job["notify"] == {"command": command, "timeout_seconds": 30}
    containers = [each for spec in pods(found) for each in spec["containers"]]
    readers = {each["name"]: each["envFrom"] for each in containers if "envFrom" in each}
    assert readers["controller"] == [{"secretRef": {"name": "pager"}}]
    assert "agent" not in readers
