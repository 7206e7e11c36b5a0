"""Generates the Helm chart's values.schema.json, README.md and alert rules.

    python -m deploy.chart

`job` is validated by the schema that `everstep config --schema` prints, so the chart and the
program cannot disagree. The other values take their types from the defaults in values.yaml, and
their descriptions from its comments.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import yaml

from deploy.alert_parts import Thresholds
from deploy.queries import Jobs
from deploy.rules import rule_file
from everstep.elastic.config.earlier_names import OF_GUESTS, OF_MEGATRON
from everstep.trainer.config.earlier_releases import STORED_ONLY
from everstep.trainer.config.schema import json_schema

CHART = Path(__file__).resolve().parents[1] / "helm" / "everstep"
ADDED = ("store", "metrics")
"""The sections of the job file that the chart fills in."""
CHOICES: dict[str, list[str | bool]] = {
    "upgradeHook": ["auto", True, False],
    "controller.apiAccess": ["auto", True, False],
    "monitoring.operator": ["auto", "always", "never"],
    "agent.workload": ["statefulset", "job", "jobset"],
    "etcd.tls": ["auto", "always", "never"],
    "etcd.mode": ["bundled", "external"],
    "image.pullPolicy": ["Always", "IfNotPresent", "Never"],
    "runDirectory.accessMode": ["ReadWriteMany", "ReadWriteOnce", "ReadWriteOncePod"],
}
MIN_VALUES = {"controller.replicas": 1, "agent.maxUnavailable": 0, "agent.pods": 0}
OPEN = ("resources", "nodeSelector", "labels", "annotations", "serviceAccountAnnotations")
"""The values that hold Kubernetes objects, whose keys the API server validates."""
CONTAINERS = {"type": "array", "minItems": 1, "items": {"type": "object", "required": ["name"]}}
POD_TEMPLATE = {
    "type": "object",
    "additionalProperties": False,
    "properties": {
        "metadata": {
            "type": "object",
            "additionalProperties": False,
            "properties": {"labels": {"type": "object"}, "annotations": {"type": "object"}},
        },
        "spec": {"type": "object", "properties": {"containers": CONTAINERS}},
    },
}


def schema() -> dict[str, Any]:
    """Return the content of values.schema.json."""
    values = yaml.safe_load((CHART / "values.yaml").read_text())
    job = json_schema()
    for name in ADDED:
        del job["properties"][name]
    definitions = job.pop("$defs")
    job.pop("$schema", None)
    # In a short job file, the script's arguments provide the required settings.
    del job["required"], definitions["TrainConfig"]["required"]
    # The chart fills in script.path from its value `script`.
    del definitions["ScriptConfig"]["required"]
    # The job file of an earlier release's --dry-run may have these.
    for section, names in STORED_ONLY.items():
        definition = job["properties"][section]["$ref"].rpartition("/")[2]
        definitions[definition]["properties"] |= {name: {"deprecated": True} for name in names}
    for definition, reasons in ("MegatronConfig", OF_MEGATRON), ("GuestsConfig", OF_GUESTS):
        definitions[definition]["properties"] |= {name: {"deprecated": True} for name in reasons}
    # Helm reads an unquoted 1e-5 as a number, which the chart turns back into a string.
    words = {"items": {"type": ["string", "number"]}}
    definitions["ScriptConfig"]["properties"]["arguments"] |= words
    found = _typed(values, "")
    found["properties"]["args"] = {"type": ["string", "array"], **words}
    found["properties"]["job"] = job
    # Helm passes the values that all charts and subcharts share under this name.
    found["properties"]["global"] = {"type": "object"}
    return {
        "$schema": "https://json-schema.org/draft/2020-12/schema",
        "$defs": definitions,
        **found,
    }


def _typed(value: Any, path: str) -> dict[str, Any]:
    """Derive the schema of a value from its default."""
    name = path.rpartition(".")[2]
    match value:
        case _ if path in CHOICES:
            return {"enum": CHOICES[path]}
        case dict() if name == "podTemplate":
            return POD_TEMPLATE
        case str() if path == "volume.path":
            return {"type": "string", "pattern": "^/."}
        case str() if path == "monitoring.runbookUrl":
            return {"type": "string", "pattern": "^(https?://[^#]+)?$"}
        case dict() if name in OPEN:
            return {"type": "object"}
        case dict():
            properties = {
                key: _typed(inner, f"{path}.{key}".strip(".")) for key, inner in value.items()
            }
            return {"type": "object", "additionalProperties": False, "properties": properties}
        case bool():
            return {"type": "boolean"}
        case int():
            return {"type": "integer", "minimum": MIN_VALUES.get(path, 0)}
        case list():
            return {"type": "array"}
        case _:
            return {"type": "string"}


def described(text: str) -> Iterator[tuple[str, str, str]]:
    """Yield the path, the JSON default and the comment of each value in values.yaml."""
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
    """Return the content of README.md."""
    rows = "\n".join(
        f"| `{path}` | `{default}` | {comment} |"
        for path, default, comment in described((CHART / "values.yaml").read_text())
    )
    return README.replace("ROWS", rows)


README = """# The everstep Helm chart

    helm install run1 helm/everstep -f job-values.yaml

This chart runs a training job with one agent pod per node, two controllers, and either a bundled
etcd or your own. [docs/kubernetes.md](../../docs/kubernetes.md) explains how to drain nodes,
upgrade and uninstall. `examples/` has values for Megatron's `pretrain_gpt.py`, InfiniBand, EFA,
H100s with Kueue and JobSet, and spot instances.

`python -m deploy.chart` generates this page and values.schema.json.

| Value | Default | Description |
| --- | --- | --- |
ROWS
"""


def rules() -> str:
    """Return the content of files/rules.yml, whose placeholders monitoring.yaml fills in."""
    release = Jobs('namespace="@NAMESPACE@", job="@JOB@"', is_release=True)
    return f"# Generated by deploy/chart.py.\n{rule_file(release, Thresholds())}"


def main() -> None:
    """Write the generated files."""
    (CHART / "files/rules.yml").write_text(rules())
    (CHART / "values.schema.json").write_text(json.dumps(schema(), indent=2) + "\n")
    (CHART / "README.md").write_text(readme())


if __name__ == "__main__":
    main()
