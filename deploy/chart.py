"""Writes what the Helm chart has of the program: the schema of its values, and its README.

    python -m deploy.chart

`job` is checked by the schema that `everstep config --schema` prints, so chart and program cannot
disagree. The rest follows from values.yaml: types from the defaults, words from the comments.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from copy import deepcopy
from pathlib import Path
from typing import Any

import yaml

from everstep.trainer.config.schema import json_schema

CHART = Path(__file__).resolve().parents[1] / "helm" / "everstep"
ADDED = ("store", "metrics")
"""Sections of the configuration that the chart writes."""
CHOICES = {
    "monitoring.operator": ["auto", "always", "never"],
    "agent.workload": ["statefulset", "job", "jobset"],
    "etcd.mode": ["bundled", "external"],
    "image.pullPolicy": ["Always", "IfNotPresent", "Never"],
    "runDirectory.accessMode": ["ReadWriteMany", "ReadWriteOnce", "ReadWriteOncePod"],
}
LEAST = {"controller.replicas": 1, "agent.maxUnavailable": 0, "agent.pods": 0}
OPEN = ("resources", "nodeSelector", "labels", "annotations", "serviceAccountAnnotations")
"""Objects of Kubernetes, which the API server checks."""


def schema() -> dict[str, Any]:
    """The content of values.schema.json."""
    values = yaml.safe_load((CHART / "values.yaml").read_text())
    # It is made once, and belongs to all.
    job = deepcopy(json_schema())
    for name in ADDED:
        del job["properties"][name]
    definitions = job.pop("$defs")
    job.pop("$schema", None)
    found = _typed(values, "")
    found["properties"]["job"] = job
    # Helm passes values of subcharts and of all charts under this name.
    found["properties"]["global"] = {"type": "object"}
    return {
        "$schema": "https://json-schema.org/draft/2020-12/schema",
        "$defs": definitions,
        **found,
    }


def _typed(value: Any, path: str) -> dict[str, Any]:
    """The schema of a value, from its default."""
    name = path.rpartition(".")[2]
    match value:
        case dict() if name in OPEN:
            return {"type": "object"}
        case dict():
            properties = {
                key: _typed(each, f"{path}.{key}".strip(".")) for key, each in value.items()
            }
            return {"type": "object", "additionalProperties": False, "properties": properties}
        case bool():
            return {"type": "boolean"}
        case int():
            return {"type": "integer", "minimum": LEAST.get(path, 0)}
        case list():
            return {"type": "array"}
        case _ if path in CHOICES:
            return {"enum": CHOICES[path]}
        case _:
            return {"type": "string"}


def described(text: str) -> Iterator[tuple[str, str, str]]:
    """Each value of values.yaml: its path, its default as JSON, and the comment above it."""
    values = yaml.safe_load(text)
    section, comment = "", ""
    for line in text.splitlines():
        if found := re.match(r"\s*# (-- )?(.*)", line):
            comment = found[2] if found[1] else f"{comment} {found[2]}" if comment else ""
        elif found := re.match(r"( *)(\w+):", line):
            path = f"{section}.{found[2]}" if found[1] else found[2]
            if comment:
                default = values
                for name in path.split("."):
                    default = default[name]
                yield path, json.dumps(default), comment
            elif not found[1]:
                section = found[2]
            comment = ""


def readme() -> str:
    """The content of README.md."""
    rows = "\n".join(
        f"| `{path}` | `{default}` | {comment} |"
        for path, default, comment in described((CHART / "values.yaml").read_text())
    )
    return README.replace("ROWS", rows)


README = """# The chart of everstep

    helm install run1 helm/everstep -f job-values.yaml

runs a job on the nodes of a cluster: a pod for each node, two controllers, and an etcd of its own
or yours. [docs/kubernetes.md](../../docs/kubernetes.md) says how to drain, upgrade and uninstall
it. `examples/` has values for one machine, for H100s with Kueue and JobSet, and for machines that
may be reclaimed.

`deploy/chart.py` writes this page and the schema of the values.

| value | default | |
| --- | --- | --- |
ROWS
"""


def main() -> None:
    """Write both files."""
    (CHART / "values.schema.json").write_text(json.dumps(schema(), indent=2) + "\n")
    (CHART / "README.md").write_text(readme())


if __name__ == "__main__":
    main()
