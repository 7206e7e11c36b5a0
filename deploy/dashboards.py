"""Write the Grafana dashboards: the overview of a job, its failures, its snapshots, and all jobs.

    python -m deploy.dashboards deploy/grafana

Grafana's SDK generates the JSON. Every query is restricted to the selected jobs, and aggregated
over their controllers, because only the leader exports a job's metrics.
"""

from __future__ import annotations

import argparse
import json
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from pathlib import Path
from string import ascii_uppercase

from grafana_foundation_sdk.builders import common, dashboard, prometheus, stat, table, timeseries
from grafana_foundation_sdk.cog.builder import Builder
from grafana_foundation_sdk.cog.encoder import JSONEncoder
from grafana_foundation_sdk.models.common import BigValueColorMode, StackingMode
from grafana_foundation_sdk.models.dashboard import (
    DashboardCursorSync,
    DashboardLinkType,
    DataSourceRef,
    DataTransformerConfig,
    DynamicConfigValue,
    VariableModel,
    VariableRefresh,
    VariableSort,
)
from grafana_foundation_sdk.models.prometheus import PromQueryFormat

from deploy.queries import ENDS
from everstep.trainer.views.recoveries_text import STAGES

SOURCE = DataSourceRef(type_val="prometheus", uid="${source}")
JOB = 'cluster=~"$cluster", job=~"$job"'
Style = Mapping[str, object]
"""Grafana's options for one column or series."""


class Look(Enum):
    """The visualization that a panel uses."""

    LINES = auto()
    STACKED = auto()
    NUMBER = auto()
    TABLE = auto()


@dataclass(frozen=True, slots=True)
class Panel:
    """A dashboard panel, which is `span` of 24 columns wide. `text` is its description.

    `queries` maps legends to expressions, in which JOB stands for the matchers of the selected
    jobs. `styles` has the options of some series, or those of all of a table's columns in order.
    """

    title: str
    text: str
    queries: Mapping[str, str]
    unit: str = "none"
    look: Look = Look.LINES
    span: int = 8
    height: int = 8
    styles: Mapping[str, Style] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Board:
    """A dashboard. `uid` is part of its URL, and must not change."""

    uid: str
    title: str
    text: str
    panels: tuple[Panel, ...]


def _gauge(name: str, *matchers: str) -> str:
    return f"max by (job) (everstep_{name}{{{', '.join(('JOB', *matchers))}}})"


def _last_hour(name: str, label: str = "job") -> str:
    """Return a query for a recorded counter's increase in the last hour, by `label`."""
    return f"sum by ({label}) (increase(everstep:{name}{{JOB}}[1h]))"


def _labeled(query: str, label: str, text: str) -> str:
    return f'label_replace({query}, "{label}", "{text}", "", "")'


def _number(title: str, text: str, query: str, unit: str = "none") -> Panel:
    return Panel(title, text, {title: query}, unit, Look.NUMBER, span=4, height=3)


def _table(title: str, text: str, query: str, columns: Mapping[str, Style], span: int) -> Panel:
    return Panel(title, text, {title: query}, look=Look.TABLE, span=span, styles=columns)


def _column(title: str, width: int, unit: str = "string") -> Style:
    return {"displayName": title, "custom.width": width, "unit": unit}


def _sentences(title: str) -> Style:
    return {"displayName": title, "custom.cellOptions": {"type": "auto", "wrapText": True}}


def _verdict(title: str, meanings: Mapping[str, tuple[str, str]]) -> Style:
    """Return the style of a column that shows a text and a color in place of each value."""
    options = {value: {"text": text, "color": color} for value, (text, color) in meanings.items()}
    return {
        **_column(title, 130, "none"),
        "mappings": [{"type": "value", "options": options}],
        "custom.cellOptions": {"type": "color-background"},
    }


def _with_job_column(panel: Panel) -> Panel:
    return replace(panel, styles={"job": _column("Job", 150), **panel.styles})


_KNOWN = "max by (job) (last_over_time(everstep:phase{JOB}[1d]))"
_ENDED = f'max by (job, phase) (last_over_time(everstep:phase{{JOB, phase=~"{ENDS}"}}[1d]) == 1)'
_SILENT = f"({_KNOWN} unless on (job) everstep_phase{{JOB}})"
_WAITING = _labeled("0 * everstep_waiting_for_agents{JOB}", "condition", "not started")
_WHY_WAITING = (
    'label_replace(everstep_waiting_for_agents{JOB, problem!=""}, '
    '"advice", "$1", "problem", "(?s)(.*)")'
)
# A job that has not started, or has ended, has no leader.
_ANY_JOB = '__name__=~"everstep_leader|everstep_waiting_for_agents|everstep:attention"'
_NO_METRICS = "Prometheus gets no metrics from the job. Run `everstep status`."
_STAGE_NAMES = {stage: {"displayName": name} for stage, name in STAGES.items()}

TRAINING = _table(
    "Training",
    "Whether the job trains. A degraded job does, but with GPUs missing.",
    "max by (job, condition) (everstep_training{JOB} "
    f"or on (job) {_WAITING} "
    f'or on (job) label_replace(0 * {_ENDED}, "condition", "$1", "phase", "(.*)") '
    f"or on (job) {_labeled(f'-{_KNOWN}', 'condition', 'no metrics')})",
    {
        "Value": _verdict(
            "Trains", {"1": ("Yes", "green"), "0": ("No", "orange"), "-1": ("Unknown", "red")}
        ),
        "condition": {"displayName": "Condition"},
    },
    span=8,
)
ACTION = _table(
    "What to do",
    "The action that everstep status advises. docs/runbook.md has more.",
    "max by (job, urgency, advice) (everstep_attention{JOB} "
    f"or on (job) {_labeled(_WHY_WAITING, 'urgency', 'now')} "
    f"or on (job) (everstep:attention{{JOB}} and on (job) {_ENDED}) "
    f"or on (job) {_labeled(_labeled(_SILENT, 'urgency', 'unknown'), 'advice', _NO_METRICS)})",
    {
        "urgency": _verdict(
            "Action",
            {
                "none": ("None needed", "green"),
                "soon": ("Needed soon", "orange"),
                "now": ("Needed now", "red"),
                "unknown": ("Unknown", "red"),
            },
        ),
        "advice": _sentences("Advice"),
    },
    span=16,
)
INCIDENTS = _table(
    "Incidents",
    "The last eight incidents of a job, newest first. everstep report has all of them.",
    "sort_desc(1000 * max by (job, host, gpu, iteration, line) "
    "(everstep:incident_timestamp_seconds{JOB}))",
    {
        "Value": _column("When", 140, "dateTimeFromNow"),
        "host": _column("Host", 180),
        "gpu": _column("GPU", 110),
        "iteration": _column("Iteration", 90),
        "line": _sentences("Cause, response and cost"),
    },
    span=24,
)
GOODPUT = (
    "The time that the iterations of the last hour would have taken at full speed, as a fraction "
    "of that hour, or of a younger job's life."
)
GOODPUT_QUERY = _gauge("goodput_last_hour_ratio")

OVERVIEW = Board(
    "everstep-job",
    "everstep: overview",
    "Whether a job trains, how fast, what has failed, and what to do.",
    (
        replace(TRAINING, height=5),
        replace(ACTION, height=5),
        _number(
            "Iteration",
            "The last finished iteration, numbered as in Megatron's log.",
            f"({_gauge('trained_step')} >= 0) + 1",
        ),
        _number(
            "Since the last iteration",
            "Many iteration times mean a start, a recovery, a save, a validation or a hang.",
            f"time() - {_gauge('trained_timestamp_seconds')}",
            "s",
        ),
        _number("Goodput, last hour", GOODPUT, GOODPUT_QUERY, "percentunit"),
        _number(
            "GPUs missing",
            "The GPUs that the job trains without, including the healthy ones of dropped replicas.",
            _gauge("slots", 'state="vacant"'),
        ),
        _number(
            "Snapshot age",
            "A failure repeats about this much training. Some minutes are normal.",
            _gauge("snapshot_age_seconds"),
            "s",
        ),
        _number(
            "Checkpoint age",
            "If all processes are killed, the job repeats this much training. Until the first "
            "save, the age counts from the job's start.",
            _gauge("checkpoint_age_seconds", 'tier="shared"'),
            "s",
        ),
        INCIDENTS,
        Panel(
            "Iteration time",
            "A peak is usually a save or a validation, and a gap is a recovery. If the time stays "
            "above that at full speed, GPUs are missing or slow, or data is late.",
            {
                "latest": f"{_gauge('trained_step_seconds')} and {_gauge('training')} == 1",
                "at full speed": f"{_gauge('full_speed_step_seconds')} > 0",
            },
            "s",
        ),
        Panel(
            "Tokens per second",
            "The rate of the last 50 committed iterations, without saves and validation.",
            {"tokens/s": f"{_gauge('tokens_per_second')} * {_gauge('training')}"},
            "short",
        ),
        Panel(
            "Loss",
            "A gap while the job trains means that the loss was NaN or infinite.",
            {"loss": _gauge("trained_loss")},
            styles={"loss": {"custom.axisSoftMin": None}},
        ),
    ),
)

FAILURES = Board(
    "everstep-failures",
    "everstep: failures",
    "Where a job loses time, and which GPUs are to blame.",
    (
        Panel(
            "Time breakdown",
            "Fractions of the last hour. Only productive time counts as goodput. Degraded time is "
            "the cost of missing GPUs.",
            {
                "{{state}}": f"({_last_hour('state_seconds_total', 'state')} > 0) "
                f"/ scalar({_last_hour('state_seconds_total')})"
            },
            "percentunit",
            Look.STACKED,
            styles=_STAGE_NAMES,
        ),
        Panel(
            "Recovery time by phase",
            "Seconds without training in the last hour. If detect is long, check the timeouts "
            "under health. Set up runs your script until it has built the model.",
            {"{{phase}}": _last_hour("recovery_phase_seconds_sum", "phase")},
            "s",
            Look.STACKED,
            styles=_STAGE_NAMES,
        ),
        Panel(
            "GPUs",
            "Without a spare, the next failure leaves a GPU missing.",
            {"{{state}}": "max by (state) (everstep_slots{JOB})"},
            styles={"active": {"displayName": "training"}, "vacant": {"displayName": "missing"}},
        ),
        _table(
            "GPUs with the most failures",
            "Failures in the selected time range. Replace a GPU that stays at the top.",
            "sort_desc(topk(10, round(sum by (instance, device) "
            "(increase(everstep_device_failures_total{JOB}[$__range]))) > 0))",
            {
                "instance": {"displayName": "Agent's address"},
                "device": _column("GPU", 110),
                "Value": _column("Failures", 90, "none"),
            },
            span=8,
        ),
        _table(
            "Slowest GPUs",
            "A GPU's compute time relative to its peers. Above 110%, the others wait for it.",
            "sort_desc(max by (device) (everstep_device_slowness_ratio{JOB}))",
            {
                "device": {"displayName": "GPU"},
                "Value": _column("Compute time", 130, "percentunit"),
            },
            span=8,
        ),
        Panel(
            "Loss spikes and NaNs",
            "Counts of the last hour. everstep status -v gives the iterations.",
            {
                name.replace("_", " "): f"round({_last_hour(f'{name}_total')})"
                for name in ("loss_spikes", "rollbacks", "batches_skipped", "updates_skipped")
            },
        ),
        Panel(
            "Wrong results",
            "Counts of the last hour. everstep status gives the GPU and the iterations.",
            {
                name.replace("_", " "): f"round({_last_hour(f'{name}_total')})"
                for name in ("transient_errors", "proofs", "gpus_proven_faulty")
            },
        ),
        Panel(
            "Gradient norm",
            "The norm before clipping. It often rises before a loss spike.",
            {"gradient norm": _gauge("gradient_norm")},
            span=16,
        ),
    ),
)

SNAPSHOTS = Board(
    "everstep-snapshots",
    "everstep: snapshots",
    "How well a job is protected, and what its snapshots cost.",
    (
        Panel(
            "Level of protection",
            "From 1 (restarts) to 4 (reduced TP). everstep status -v says why it is not higher.",
            {"{{level}}": "max by (level) (everstep_protection_level{JOB})"},
            span=12,
        ),
        Panel(
            "Snapshot copies",
            "The nodes that hold each snapshot. At 1, a lost node sends the job back to its last "
            "checkpoint. At 0, any failure does.",
            {"copies": _gauge("snapshot_copies")},
            span=12,
        ),
        Panel(
            "Snapshot cost",
            "What snapshots add to the iteration time. megatron.max_snapshot_overhead limits it.",
            {"cost": _gauge("snapshot_overhead_ratio")},
            "percentunit",
            span=12,
        ),
        Panel(
            "Iterations between snapshots",
            "A failure repeats up to about this many. everstep status -v says what decides it.",
            {"iterations": _gauge("snapshot_interval_steps")},
            span=12,
        ),
    ),
)

FLEET = Board(
    "everstep-fleet",
    "everstep: all jobs",
    "The state, incidents and efficiency of every job.",
    (
        *map(_with_job_column, (TRAINING, ACTION, INCIDENTS)),
        Panel("Goodput, last hour", GOODPUT, {"{{job}}": GOODPUT_QUERY}, "percentunit"),
        Panel(
            "TFLOP/s per GPU",
            "The GPU count includes lost GPUs but not spares, so a failure lowers this rate.",
            {"{{job}}": f"{_gauge('flops_per_second_per_gpu')} / 1e12"},
        ),
        Panel(
            "Mean time to recover, last day",
            "The mean time without training per recovery.",
            {"{{job}}": "everstep:mttr_seconds:1d{JOB}"},
            "s",
        ),
    ),
)

BOARDS = (OVERVIEW, FAILURES, SNAPSHOTS, FLEET)


def build(board: Board) -> str:
    """Return the JSON of a dashboard."""
    built = (
        dashboard.Dashboard(board.title)
        .uid(board.uid)
        .description(board.text)
        .tags(["everstep"])
        .time("now-6h", "now")
        # The texts of incidents are in UTC too.
        .timezone("utc")
        .refresh("30s")
        .tooltip(DashboardCursorSync.CROSSHAIR)
        .variables(_variables(one_job=board is not FLEET))
        .link(
            dashboard.DashboardLink("everstep")
            .type(DashboardLinkType.DASHBOARDS)
            .tags(["everstep"])
            .as_dropdown(True)
            .include_vars(True)
            .keep_time(True)
        )
    )
    for number, panel in enumerate(board.panels, start=1):
        built.with_panel(_panel(panel).id(number))
    return json.dumps(built.build(), cls=JSONEncoder, indent=2, sort_keys=True) + "\n"


def expressions() -> list[str]:
    """Return the expressions of all panels, with Grafana's variables unexpanded."""
    panels = (panel for board in BOARDS for panel in board.panels)
    return [_with_job(query) for panel in panels for query in panel.queries.values()]


def _with_job(query: str) -> str:
    return query.replace("{JOB", "{" + JOB)


def _panel(panel: Panel) -> timeseries.Panel | stat.Panel | table.Panel:
    built: timeseries.Panel | stat.Panel | table.Panel
    match panel.look:
        case Look.NUMBER:
            # By default, Grafana draws any number below 80 in green, and all others in red.
            built = stat.Panel().color_mode(BigValueColorMode.NONE)
            built.reduce_options(common.ReduceDataOptions().calcs(["lastNotNull"]))
        case Look.TABLE:
            built = table.Panel().no_value("None").transformations(_only(list(panel.styles)))
        case Look.LINES:
            # An axis that fits the values would blow up the jitter of a steady job.
            built = timeseries.Panel().axis_soft_min(0)
        case Look.STACKED:
            stacking = common.StackingConfig().mode(StackingMode.NORMAL)
            built = timeseries.Panel().axis_soft_min(0).stacking(stacking).fill_opacity(50)
    built.title(panel.title).description(panel.text).unit(panel.unit).datasource(SOURCE)
    built.span(panel.span).height(panel.height)
    for name, style in panel.styles.items():
        built.override_by_name(name, [DynamicConfigValue(*option) for option in style.items()])
    for name, (legend, query) in zip(ascii_uppercase, panel.queries.items(), strict=False):
        target = prometheus.Dataquery().expr(_with_job(query)).legend_format(legend).ref_id(name)
        if panel.look in (Look.NUMBER, Look.TABLE):
            target.instant()
        if panel.look is Look.TABLE:
            target.format(PromQueryFormat.TABLE)
        built.with_target(target)
    return built


def _only(columns: list[str]) -> list[DataTransformerConfig]:
    """Return the transformations that leave a table with these columns, in this order."""
    order = {name: index for index, name in enumerate(columns)}
    return [
        DataTransformerConfig("filterFieldsByName", options={"include": {"names": columns}}),
        DataTransformerConfig("organize", options={"indexByName": order}),
    ]


def _variables(*, one_job: bool) -> list[Builder[VariableModel]]:
    def labels(name: str, of: str) -> dashboard.QueryVariable:
        return (
            dashboard.QueryVariable(name)
            .label(name)
            .datasource(SOURCE)
            .query(f"label_values({of}, {name})")
            .refresh(VariableRefresh.ON_TIME_RANGE_CHANGED)
            .sort(VariableSort.ALPHABETICAL_ASC)
        )

    job = labels("job", f'{{{_ANY_JOB}, cluster=~"$cluster"}}')
    if not one_job:
        job = job.multi(True).include_all(True).all_value(".*")
    return [
        dashboard.DatasourceVariable("source").label("data source").type("prometheus"),
        labels("cluster", f"{{{_ANY_JOB}}}").multi(True).include_all(True).all_value(".*"),
        job,
    ]


def main() -> None:
    """Write the files."""
    parser = argparse.ArgumentParser(description="Write everstep's Grafana dashboards.")
    parser.add_argument("folder", type=Path, help="Directory for the JSON files.")
    folder: Path = parser.parse_args().folder
    for board in BOARDS:
        (folder / f"{board.uid}.json").write_text(build(board))


if __name__ == "__main__":
    main()
