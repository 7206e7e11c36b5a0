"""Write the Grafana dashboards for all jobs, for one job, for failures and for snapshots.

    python -m deploy.dashboards deploy/grafana

Grafana's SDK generates the JSON. Every query is restricted to the selected jobs. A job's counters
are aggregated over its controllers, because only the leader exports them.
"""

from __future__ import annotations

import argparse
import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from enum import Enum, auto
from pathlib import Path
from string import ascii_uppercase

from grafana_foundation_sdk.builders import (
    bargauge,
    common,
    dashboard,
    prometheus,
    stat,
    timeseries,
)
from grafana_foundation_sdk.cog.builder import Builder
from grafana_foundation_sdk.cog.encoder import JSONEncoder
from grafana_foundation_sdk.models.common import StackingMode
from grafana_foundation_sdk.models.dashboard import (
    DashboardCursorSync,
    DataSourceRef,
    VariableModel,
    VariableRefresh,
    VariableSort,
)

SOURCE = DataSourceRef(type_val="prometheus", uid="${source}")
JOB = 'cluster=~"$cluster", job=~"$job"'
TOKENS_QUERY = "sum by (job) (rate(everstep_tokens_total{JOB}[10m]))"
"""Tokens are counted when a snapshot commits them, so the window must span many snapshots."""
WIDTH = 24
"""Number of grid columns in a dashboard."""


class Look(Enum):
    """The visualization that a panel uses."""

    LINES = auto()
    STACKED = auto()
    NUMBER = auto()
    BARS = auto()


@dataclass(frozen=True, slots=True)
class Panel:
    """A dashboard panel. Its description `text` explains what a bad value means.

    `queries` maps legends to expressions, in which JOB stands for the matchers of the selected
    jobs.
    """

    title: str
    text: str
    queries: Mapping[str, str]
    unit: str = "short"
    look: Look = Look.LINES
    span: int = 8


@dataclass(frozen=True, slots=True)
class Board:
    """A dashboard, with its panels by row title. `uid` is part of its URL, and must not change."""

    uid: str
    title: str
    text: str
    rows: Mapping[str, tuple[Panel, ...]]


def _trained(name: str, committed: str) -> str:
    """Return a query for a gauge of the last step. Older versions show only committed steps."""
    return f"max by (job) (everstep_trained_{name}{{JOB}} or everstep_{committed}{{JOB}})"


_LAST_STEP_AT = _trained("timestamp_seconds", "last_commit_timestamp_seconds")


def _rate(name: str, label: str) -> str:
    """Return a query for a counter's rate per second, by `label`."""
    return f"sum by ({label}) (rate({name}{{JOB}}[$__rate_interval]))"


def _last_hour(name: str, label: str) -> str:
    """Return a query for a counter's increase in the last hour, by `label`."""
    return f"sum by ({label}) (increase({name}{{JOB}}[1h]))"


def _number(title: str, text: str, query: str, unit: str = "short") -> Panel:
    return Panel(title, text, {"{{job}}": query}, unit, Look.NUMBER, 4)


GOODPUT = (
    "The time that the steps of the last hour would have taken at full speed, as a fraction of "
    "that hour, or of a younger job's life. Missing GPUs, stragglers, recoveries, saves and "
    "validation all lower it."
)
# Older versions of everstep do not export the gauge.
GOODPUT_QUERY = (
    "max by (job) (everstep_goodput_last_hour_ratio{JOB}) "
    "or max by (job) (everstep:goodput:ratio_rate1h{JOB})"
)
FLEET = Board(
    "everstep-fleet",
    "everstep: all jobs",
    "The state, goodput and throughput of every job.",
    {
        "": (
            Panel(
                "Job phase",
                "Check any job that has halted, or has been recovering for minutes.",
                {"{{job}}: {{phase}}": "max by (job, phase) (everstep_phase{JOB}) == 1"},
                look=Look.BARS,
            ),
            Panel(
                "Goodput, last hour",
                GOODPUT,
                {"{{job}}": GOODPUT_QUERY},
                "percentunit",
            ),
            Panel(
                "Time since the last step",
                "The job is stalled if this time is many times its step time.",
                {"{{job}}": f"time() - {_LAST_STEP_AT}"},
                "s",
            ),
            Panel(
                "Tokens per second",
                "The rate falls when GPUs are missing or slow.",
                {"{{job}}": TOKENS_QUERY},
            ),
            Panel(
                "Tokens per second per GPU",
                "The GPU count includes lost GPUs but not spares, so a failure lowers this rate.",
                {"{{job}}": "max by (job) (everstep_tokens_per_second_per_gpu{JOB})"},
            ),
            Panel(
                "TFLOP/s per GPU",
                "The GPU count includes lost GPUs but not spares, so a failure lowers this rate.",
                {"{{job}}": "max by (job) (everstep_flops_per_second_per_gpu{JOB}) / 1e12"},
            ),
            Panel(
                "Mean time to recover, last day",
                "The mean time without training per recovery.",
                {"{{job}}": "everstep:mttr_seconds:1d{JOB}"},
                "s",
            ),
            Panel(
                "Failures per hour, by kind",
                "If one kind hits all jobs at once, check their shared infrastructure.",
                {"{{kind}}": "3600 * sum by (kind) (everstep:failures:rate1h{JOB})"},
                look=Look.STACKED,
            ),
            Panel(
                "Missing workers",
                "Each missing worker costs the job the throughput of one GPU.",
                {"{{job}}": 'max by (job) (everstep_slots{JOB, state="vacant"})'},
            ),
            Panel(
                "Versions",
                "The everstep version of each job.",
                {"{{name}}: {{version}}": "max by (name, version) (everstep_info{JOB})"},
                look=Look.BARS,
            ),
            Panel(
                "Reduced replicas (guests)",
                "Replicas that lost a GPU and still train, on Megatron's loop. A job that allows "
                "no guests drops such replicas, and everstep status says why.",
                {
                    "{{job}}: guests": "max by (job) (everstep_guests{JOB})",
                    "{{job}}: fraction of samples": "max by (job) "
                    "(everstep_guest_samples_ratio{JOB})",
                    "{{job}}: allowed": "max by (job) (everstep_guests_allowed{JOB})",
                },
            ),
            Panel(
                "Recoveries in place",
                "What recoveries on Megatron's loop have kept so far. everstep status says why "
                "the last one kept no more.",
                {
                    "{{job}}: {{origin}} ranks": "max by (job, origin) "
                    "(everstep_recovered_ranks_total{JOB})",
                    "{{job}}: {{origin}} communicators": "max by (job, origin) "
                    "(everstep_recovered_communicators_total{JOB})",
                    "{{job}}: fallbacks": "max by (job) (everstep_in_place_fallbacks_total{JOB})",
                    "{{job}}: warm spares": "max by (job) (everstep_warm_spares{JOB})",
                },
            ),
            Panel(
                "Bans",
                "What jobs on Megatron's loop do without. everstep status gives the reasons.",
                {"{{job}}: {{subject}}": "max by (job, subject) (everstep_bans{JOB})"},
            ),
        )
    },
)

ONE_JOB = Board(
    "everstep-job",
    "everstep: one job",
    "The details of one job. Each annotation marks a new plan after a failure or a repair.",
    {
        "": (
            _number("Step", "The last finished step.", _trained("step", "step")),
            _number("Goodput, last hour", GOODPUT, GOODPUT_QUERY, "percentunit"),
            _number(
                "Planned throughput",
                "A value below 100% means that GPUs are missing.",
                "max by (job) (everstep_throughput_ratio{JOB})",
                "percentunit",
            ),
            _number(
                "Generation",
                "The number of the current plan, which grows whenever a GPU fails or returns.",
                "max by (job) (everstep_generation{JOB})",
            ),
            _number(
                "Checkpoint age",
                "If all processes are killed, the job repeats this much work. Until the first "
                "save, the age counts from the job's start.",
                'max by (job) (everstep_checkpoint_age_seconds{JOB, tier="shared"})',
                "s",
            ),
            _number(
                "Leading controllers",
                "There should be one leader. Without a leader, the next failure stops the job.",
                "sum by (job) (everstep_leader{JOB})",
            ),
            Panel(
                "Loss",
                "A gap means that the loss was NaN or infinite.",
                {"loss": _trained("loss", "loss")},
            ),
            Panel(
                "Gradient norm",
                "The norm before clipping. A rise often precedes a loss spike.",
                {"norm": "max by (job) (everstep_gradient_norm{JOB})"},
            ),
            Panel(
                "Time breakdown",
                "Fractions of the wall time. Only productive time counts as goodput. Degraded time "
                "is the cost of missing GPUs.",
                {
                    "{{state}}": f"{_last_hour('everstep:state_seconds_total', 'state')} / "
                    f"on () group_left () sum(increase(everstep:state_seconds_total{{JOB}}[1h]))"
                },
                "percentunit",
                Look.STACKED,
            ),
            Panel(
                "Step time",
                "The time between commits. If the 90th percentile is far above the median, look "
                "for stragglers or recoveries.",
                {
                    "median": "histogram_quantile(0.5, sum by (le) "
                    "(rate(everstep_step_seconds_bucket{JOB}[$__rate_interval])))",
                    "90th percentile": "histogram_quantile(0.9, sum by (le) "
                    "(rate(everstep_step_seconds_bucket{JOB}[$__rate_interval])))",
                    "usual, with all GPUs": "max by (job) (everstep_usual_step_seconds{JOB})",
                },
                "s",
            ),
            Panel(
                "Tokens per second",
                "The rate falls when GPUs are missing or slow.",
                {"tokens/s": TOKENS_QUERY},
            ),
            Panel(
                "MFU",
                "The model's FLOP/s divided by the peak of all the job's GPUs, including lost "
                "ones. Set model.peak_flops for a GPU that everstep does not know.",
                {"MFU": "max by (job) (everstep_model_flops_utilization_ratio{JOB})"},
                "percentunit",
            ),
            Panel(
                "Peak memory",
                "The peak memory that torch has allocated on the fullest GPU. The peak rises when "
                "a replica runs at a reduced TP degree.",
                {"peak": "max by (job) (everstep_peak_memory_bytes{JOB})"},
                "bytes",
            ),
            Panel(
                "Replicas by TP degree",
                "A replica below its full TP degree has lost GPUs, and continues without them.",
                {"{{degree}}": "max by (degree) (everstep_replicas{JOB})"},
                look=Look.STACKED,
            ),
            Panel(
                "Slots (TP ranks)",
                "A vacant slot has no worker. Without spares, the next failure leaves a slot "
                "vacant.",
                {
                    "{{state}}": "max by (state) (everstep_slots{JOB})",
                    "EP groups {{state}}": "max by (state) (everstep_teams{JOB})",
                },
            ),
        ),
        "Checkpoints": (
            Panel(
                "Checkpoint stalls",
                "The fraction of time that training waits for saves. Above 0.1%, check the disks "
                "and the save interval.",
                {"stall": _rate("everstep_checkpoint_stall_seconds_total", "job")},
                "percentunit",
                span=12,
            ),
            Panel(
                "Write errors in the run directory",
                "Minutes with write errors in the last hour. Training continues, and log lines are "
                "buffered in memory.",
                {"minutes": _last_hour("everstep:journal_write_errors_total", "job")},
                span=12,
            ),
        ),
        "Nodes and store": (
            Panel(
                "Agents by state",
                "An unregistered agent cannot reach the store, or was declared lost.",
                {"{{state}}": "sum by (state) (everstep_agent_state{JOB})"},
                look=Look.STACKED,
            ),
            Panel(
                "GPUs by state",
                "A failed GPU stays unused until its driver reports it as healthy.",
                {"{{state}}": "sum by (state) (everstep_device_state{JOB})"},
                look=Look.STACKED,
            ),
            Panel(
                "Store (etcd) latency",
                "The slowest round trip. Above one second, agents are about to lose their leases.",
                {
                    "round trip": "max by (job) (everstep_store_round_trip_seconds{JOB})",
                    "shortest lease": "min by (job) (everstep_lease_remaining_seconds{JOB})",
                },
                "s",
            ),
            Panel(
                "Clients rejected at the agents' ports",
                "Processes of other jobs, or unknown clients, in the last hour. See "
                "docs/security.md.",
                {"{{job}}": "sum by (job) (increase(everstep_refused_messages_total{JOB}[1h]))"},
                span=24,
            ),
        ),
    },
)

FAILURES = Board(
    "everstep-failures",
    "everstep: failures",
    "The kinds, locations and cost of failures.",
    {
        "": (
            Panel(
                "Failures by kind",
                "Failures in the last hour. Each failure is one GPU or process.",
                {"{{kind}}": _last_hour("everstep:failures_total", "kind")},
                look=Look.STACKED,
            ),
            Panel(
                "Failures by severity",
                "A fatal failure removes the GPU. A transient failure only restarts its process.",
                {"{{severity}}": _last_hour("everstep:failures_total", "severity")},
                look=Look.STACKED,
            ),
            Panel(
                "Recovery actions",
                "CONTINUE means that no worker had to be replaced. RESTORE means that the job "
                "rolled back to a checkpoint.",
                {"{{action}}": _last_hour("everstep:plans_total", "action")},
                look=Look.STACKED,
            ),
            Panel(
                "GPUs with the most failures",
                "Failures in the selected time range. Replace a GPU that stays at the top.",
                {
                    "{{device}}": "topk(10, sum by (job, device) "
                    "(increase(everstep_device_failures_total{JOB}[$__range])) > 0)"
                },
                look=Look.BARS,
                span=12,
            ),
            Panel(
                "Slowest GPUs",
                "A GPU's compute time relative to its peers. Above 1.1, the others wait for it.",
                {"{{device}}": "max by (job, device) (everstep_device_slowness_ratio{JOB})"},
                look=Look.BARS,
                span=12,
            ),
            Panel(
                "Ready workers",
                "The count over all nodes falls with each failure, and should rise again.",
                {"{{job}}": "sum by (job) (everstep_workers{JOB})"},
                span=12,
            ),
            Panel(
                "Time to recover, by kind of failure",
                "The recoveries of the last hour. The mean is exact, while the percentile is "
                "estimated from buckets.",
                {
                    "{{kind}}: mean": f"{_last_hour('everstep:recovery_seconds_sum', 'kind')} / "
                    f"({_last_hour('everstep:recovery_seconds_count', 'kind')} > 0)",
                    "{{kind}}: 90th percentile": "histogram_quantile(0.9, "
                    f"{_last_hour('everstep:recovery_seconds_bucket', 'kind, le')}) > 0",
                },
                "s",
            ),
            Panel(
                "Recovery time by phase",
                "Seconds without training in the last hour. If detect is long, check the timeouts "
                "under health. On Megatron's loop, rebuild runs your script until it has built "
                "the model, and reshard loads the state. On everstep's loop, both depend on the "
                "network.",
                {"{{phase}}": _last_hour("everstep:recovery_phase_seconds_sum", "phase")},
                "s",
                Look.STACKED,
            ),
            Panel(
                "Committed steps repeated",
                "no_copy means that all copies of the state were lost, which should never happen. "
                "rollback means that the job rolled back on purpose.",
                {"{{reason}}": _last_hour("everstep:steps_lost_total", "reason")},
            ),
            Panel(
                "Interrupted work",
                "Each interrupted step costs the samples that no replica kept.",
                {
                    "steps": _last_hour("everstep:steps_redone_total", "job"),
                    "samples": _last_hour("everstep:samples_redone_total", "job"),
                },
            ),
            Panel(
                "Numerical faults",
                "Counts of the last hour. Unequal replicas mean that a GPU computes wrong results.",
                {
                    "loss spikes": _last_hour("everstep:loss_spikes_total", "job"),
                    "rollbacks": _last_hour("everstep:rollbacks_total", "job"),
                    "batches skipped": _last_hour("everstep:batches_skipped_total", "job"),
                    "updates skipped": _last_hour("everstep:updates_skipped_total", "job"),
                    "replicas unequal": _last_hour("everstep:replicas_unequal_total", "job"),
                },
            ),
            Panel(
                "Leader changes",
                "Occasional changes are normal. If there are many in an hour, check the store.",
                {"changes": _last_hour("everstep:leader_changes_total", "job")},
            ),
            Panel(
                "Clock skew",
                "The amount by which wall clocks were changed. The journal uses the job's own "
                "clock.",
                {"{{job}}": "max by (job) (everstep_clock_skew_seconds{JOB})"},
                "s",
            ),
        )
    },
)

SNAPSHOTS = Board(
    "everstep-snapshots",
    "everstep: snapshots",
    "What the next failure would cost each job on Megatron's loop, and what its snapshots cost.",
    {
        "": (
            Panel(
                "Level of protection",
                "From 1 (restarts) to 4 (reduced TP). everstep status says why it is not higher.",
                {"{{job}}: {{level}}": "max by (job, level) (everstep_protection_level{JOB})"},
            ),
            Panel(
                "Snapshot age",
                "A failure repeats at most this much training. A few step times are normal.",
                {"{{job}}": "max by (job) (everstep_snapshot_age_seconds{JOB})"},
                "s",
            ),
            Panel(
                "Snapshot copies",
                "The nodes that hold each snapshot. At 1, a lost node sends the job back to its "
                "last checkpoint. At 0, any failure does.",
                {"{{job}}": "max by (job) (everstep_snapshot_copies{JOB})"},
            ),
            Panel(
                "Snapshot cost",
                "What snapshots add to the step time. megatron.max_snapshot_overhead limits it.",
                {"{{job}}": "max by (job) (everstep_snapshot_overhead_ratio{JOB})"},
                "percentunit",
            ),
            Panel(
                "Steps between snapshots",
                "Above 1, a failure repeats more steps, and everstep status names the cause.",
                {"{{job}}": "max by (job) (everstep_snapshot_interval_steps{JOB})"},
            ),
            Panel(
                "Snapshots in host memory",
                "Each rank keeps 3 snapshots, or 2 if host memory is short.",
                {"{{job}}": "max by (job) (everstep_snapshot_buffers{JOB})"},
            ),
        )
    },
)

BOARDS = (FLEET, ONE_JOB, FAILURES, SNAPSHOTS)
PLANS = "sum by (action) (increase(everstep:plans_total{JOB}[$__rate_interval])) > 0"
"""The query of the annotations on the dashboard of one job."""


def build(board: Board) -> str:
    """Return the JSON of a dashboard."""
    built = (
        dashboard.Dashboard(board.title)
        .uid(board.uid)
        .description(board.text)
        .tags(["everstep"])
        .time("now-6h", "now")
        .refresh("30s")
        .tooltip(DashboardCursorSync.CROSSHAIR)
        .variables(_variables(one_job=board is ONE_JOB))
        .link(
            dashboard.DashboardLink("everstep")
            .tags(["everstep"])
            .as_dropdown(True)
            .include_vars(True)
            .keep_time(True)
        )
    )
    if board is ONE_JOB:
        built.annotation(
            dashboard.AnnotationQuery()
            .name("Plans")
            .datasource(SOURCE)
            .enable(True)
            .icon_color("red")
            .expr(_with_job(PLANS))
        )
    for title, panels in board.rows.items():
        if title:
            built.with_row(dashboard.Row(title))
        for panel in panels:
            built.with_panel(_panel(panel))
    return json.dumps(built.build(), cls=JSONEncoder, indent=2, sort_keys=True) + "\n"


def expressions(boards: Iterable[Board] = BOARDS) -> list[str]:
    """Return the expressions of all panels, with Grafana's variables unexpanded."""
    panels = (panel for board in boards for row in board.rows.values() for panel in row)
    return [_with_job(PLANS)] + [
        _with_job(query) for panel in panels for query in panel.queries.values()
    ]


def _with_job(query: str) -> str:
    return query.replace("{JOB", "{" + JOB)


def _panel(panel: Panel) -> timeseries.Panel | stat.Panel | bargauge.Panel:
    built: timeseries.Panel | stat.Panel | bargauge.Panel
    match panel.look:
        case Look.NUMBER:
            built = stat.Panel().height(4)
        case Look.BARS:
            built = bargauge.Panel().height(8)
        case Look.LINES:
            built = timeseries.Panel().height(8)
        case Look.STACKED:
            stacking = common.StackingConfig().mode(StackingMode.NORMAL)
            built = timeseries.Panel().height(8).stacking(stacking).fill_opacity(50)
    built.title(panel.title).description(panel.text).unit(panel.unit).span(panel.span)
    built.datasource(SOURCE)
    for name, (legend, query) in zip(ascii_uppercase, panel.queries.items(), strict=False):
        target = prometheus.Dataquery().expr(_with_job(query)).legend_format(legend).ref_id(name)
        if panel.look in (Look.NUMBER, Look.BARS):
            target.instant()
        built.with_target(target)
    return built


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

    job = labels("job", 'everstep_leader{cluster=~"$cluster"}')
    if not one_job:
        job = job.multi(True).include_all(True).all_value(".*")
    return [
        dashboard.DatasourceVariable("source").label("data source").type("prometheus"),
        labels("cluster", "everstep_leader").multi(True).include_all(True).all_value(".*"),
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
