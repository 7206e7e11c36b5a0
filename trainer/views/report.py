"""`everstep report`: a run as one HTML page that needs neither JavaScript nor a network.

All numbers come from `elastic.run_files.status` and the time breakdown, as in `everstep status`.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from html import escape, unescape
from pathlib import Path
from typing import Any

import yaml

from everstep.elastic.planning.explain import explaining_guests, few
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.failures import FailureEntry
from everstep.elastic.protocol.journal.job import RestartEntry
from everstep.elastic.protocol.journal.recovery import (
    PlanEntry,
    RanksKeptEntry,
    RecoveryCheckedEntry,
)
from everstep.elastic.protocol.journal.requests import UpdateRequestedEntry
from everstep.elastic.protocol.journal.training import AnomalyEntry, RollbackEntry
from everstep.elastic.run_files.attention import attention_for
from everstep.elastic.run_files.earlier_run import read_config
from everstep.elastic.run_files.flag_record import ARGUMENTS
from everstep.elastic.run_files.flag_texts import change_without_text, texts_of, without_texts
from everstep.elastic.run_files.incident import time_of_day
from everstep.elastic.run_files.job_stats import JobStats
from everstep.elastic.run_files.redaction import (
    secrets_of_command,
    secrets_of_config,
    secrets_of_environment,
    without_secrets,
)
from everstep.elastic.run_files.speed import speed_of, training_seconds
from everstep.elastic.run_files.status import JobStatus
from everstep.elastic.run_files.time_breakdown import State
from everstep.elastic.store.job_clock import HostClocks
from everstep.health.formatting import (
    counted,
    duration,
    step_name,
    with_period,
)
from everstep.trainer.config.earlier_releases import is_of_frozen_loop, upgraded
from everstep.trainer.views.charts import Band, LaunchSlots, Mark, Series, slot_chart, step_chart
from everstep.trainer.views.curves.sources import is_run, read_curve
from everstep.trainer.views.progress_text import (
    first_layout_of,
    guest_of,
    no_guests,
    progress_rows,
    rates_of,
    replicas_of,
    snapshot_cost_of,
    snapshots_of,
)
from everstep.trainer.views.recoveries_text import STAGES, stage_times, what_was_kept
from everstep.trainer.views.repeats import Repeats
from everstep.trainer.views.spikes_text import batch_names, rollback_of
from everstep.trainer.views.status import open_run, status_now
from everstep.trainer.views.status_rows import protection_of

GOODPUT = (
    "Goodput is the time that the committed iterations would take at full speed, divided by the "
    "time since the launch. It is the productive share below."
)
MAX_ROWS = 500
"""The most rows in a table. The latest rows are shown."""
STYLE = """
:root { color-scheme: light dark; --ink: #1f2328; --dim: #59636e; --ground: #ffffff;
  --card: #f6f8fa; --line: #d1d9e0; --good: #2f7d4f; --fair: #9a6700; --bad: #b3261e;
  --blue: #3b6ea8; --pink: #bf3989; }
@media (prefers-color-scheme: dark) { :root { --ink: #e6edf3; --dim: #9198a1; --ground: #0d1117;
  --card: #161b22; --line: #3d444d; --good: #57ab7a; --fair: #d29922; --bad: #ff8a80;
  --blue: #79a8dc; --pink: #ff80c8; } }
body { font: 15px/1.5 system-ui, -apple-system, "Segoe UI", Roboto, sans-serif; color: var(--ink);
  background: var(--ground); margin: 0 auto; max-width: 1020px; padding: 24px 20px 48px; }
h1 { font-size: 24px; margin: 0; } h2 { font-size: 17px; margin: 36px 0 10px; }
p, ul { margin: 4px 0; } .dim { color: var(--dim); } td .dim { font-size: 13px; }
.figures { display: flex; flex-wrap: wrap; gap: 10px; margin: 20px 0 0; padding: 0; }
.figures div { background: var(--card); border: 1px solid var(--line); border-radius: 8px;
  padding: 8px 14px; min-width: 110px; }
.figures dt { color: var(--dim); font-size: 13px; }
.figures dd { font-size: 20px; font-weight: 600; margin: 0; }
.wide { overflow-x: auto; margin-bottom: 16px; }
.wide svg { min-width: 640px; width: 100%; display: block; }
table { border-collapse: collapse; width: 100%; font-variant-numeric: tabular-nums; }
th, td { text-align: left; padding: 4px 12px 4px 0; vertical-align: top; }
th { color: var(--dim); font-weight: 500; font-size: 13px; }
td.number, th.number { text-align: right; white-space: nowrap; }
tr + tr td { border-top: 1px solid var(--line); }
.track { background: var(--card); border-radius: 3px; min-width: 140px; }
.bar { height: 12px; border-radius: 3px; margin: 5px 0; background: var(--bad); min-width: 1px; }
.bar.productive { background: var(--good); } .bar.degraded { background: var(--fair); }
.bar.startup, .bar.validation, .bar.checkpoint, .bar.slow { background: var(--blue); }
summary { cursor: pointer; font-weight: 600; } pre { overflow-x: auto; font-size: 13px; }
svg text { font: 12px system-ui, -apple-system, "Segoe UI", Roboto, sans-serif;
  fill: var(--dim); } svg .middle { text-anchor: middle; } svg .end { text-anchor: end; }
svg .grid { stroke: var(--line); } svg .failed { stroke: var(--bad); stroke-dasharray: 3 3; }
svg polyline { fill: none; stroke-width: 1.6; } svg .own { stroke: var(--blue); }
svg .other { stroke: var(--dim); opacity: 0.6; stroke-width: 3.5; }
svg .dot { color: var(--blue); } svg .dot.other { color: var(--dim); }
svg rect, svg circle { fill: currentColor; } svg .incident { fill: var(--bad); font-weight: 600; }
.wrong, .empty { color: var(--bad); } .active, .steady { color: var(--good); }
.spike { color: var(--fair); } .steady, .spike { opacity: 0.45; }
.repeated { color: var(--blue); opacity: 0.2; } .abandoned { color: var(--pink); opacity: 0.25; }
.skipped, .gap { color: var(--dim); opacity: 0.35; } .changed { color: var(--good); opacity: 0.6; }
.legend { display: flex; flex-wrap: wrap; gap: 0 20px; list-style: none; padding: 0;
  color: var(--dim); font-size: 13px; }
.key { display: inline-block; width: 14px; height: 12px; margin-right: 6px;
  background: currentColor; } .key.other { height: 4px; vertical-align: middle; }
.key.failed { width: 0; border-left: 2px dashed var(--bad); background: none; }
"""
STATES = {
    State.PRODUCTIVE: "committed iterations at full speed (goodput)",
    State.DEGRADED: "extra iteration time while GPUs were missing",
    State.SLOW: "extra iteration time with all GPUs: warmup, stragglers, data loading",
    State.REDO: "interrupted work, and iterations that were repeated or abandoned",
    State.DETECT: "detecting failures",
    State.QUIESCE: "stopping all ranks",
    State.PLAN: "planning the new layout, and waiting for GPUs",
    State.REBUILD: "starting the script, process groups and model",
    State.RESHARD: "loading the snapshot or checkpoint",
    State.RESUME: "building data loaders and taking the first snapshot",
    State.CHECKPOINT: "blocking checkpoint saves, and the script's exit",
    State.STARTUP: "from the launch until the first iteration began",
    State.VALIDATION: "computing the validation loss",
    State.DATA: "long waits for the dataset",
    State.HALTED: "gaps between launches",
}


@dataclass(slots=True)
class _Run:
    """The data of a run that the report needs."""

    stats: JobStats = field(default_factory=JobStats)
    losses: Series = field(default_factory=Series)
    rates: Series = field(default_factory=Series)
    """The tokens per second of each step."""
    valid_losses: Series = field(default_factory=Series)
    grad_norms: Series = field(default_factory=Series)
    learning_rates: Series = field(default_factory=Series)
    sums: dict[tuple[Any, ...], dict[str, Any]] = field(default_factory=dict)
    """Totals over the steps, by GPU count and peak FLOP/s. A run may have millions of steps."""
    plans: list[PlanEntry] = field(default_factory=list)
    launches: list[LaunchSlots] = field(default_factory=lambda: [LaunchSlots()])
    findings: dict[int, list[str]] = field(default_factory=lambda: defaultdict(list))
    """What the recovery to each plan kept and what its checks found, by generation."""
    repeats: Repeats = field(default_factory=Repeats)
    anomalies: list[AnomalyEntry | RollbackEntry] = field(default_factory=list)
    """The numerical faults, and the rollbacks and skips."""
    spikes: dict[int, int] = field(default_factory=dict)
    """The last step of each spike that was not rolled back, by its first step."""
    torn: tuple[str, ...] = ()
    """The files whose last line is incomplete."""
    secrets: set[str] = field(default_factory=secrets_of_environment)
    """These include the secrets of all commands that the run has had, which errors may quote."""
    commands: list[Sequence[str]] = field(default_factory=list)
    """The script's arguments in each of these."""

    def add_entry(self, entry: JournalEntry) -> None:
        """Keep what the report needs of a journal entry, which the statistics do not have yet."""
        self.repeats.add(entry)
        launch = self.launches[-1]
        match entry:
            case PlanEntry():
                self.plans.append(entry)
                for slot, member in entry.slots.items():
                    launch.assign(slot, member, entry.at)
            case FailureEntry(member=str(member), placed=True):
                launch.lose(member, entry.at)
            case RanksKeptEntry():
                found = self.findings[entry.generation]
                found.append(f"The recovery kept {what_was_kept(entry)} ({stage_times(entry)}).")
                if entry.reasons:
                    found.append(f"It kept no more because {'; '.join(entry.reasons)}.")
            case RecoveryCheckedEntry():
                self.findings[entry.generation].append(with_period(f"Check: {entry}"))
            case RestartEntry():
                launch.ended_at = entry.end_of_previous(self.stats.last_at)
                self.launches.append(LaunchSlots())
                self.secrets |= secrets_of_config(entry.changed or {})
                self.commands += filter(None, (entry.changed or {}).get(ARGUMENTS, ()))
            case UpdateRequestedEntry():
                self.secrets |= secrets_of_command(entry.arguments)
                self.commands.append(entry.arguments)
            case RollbackEntry() | AnomalyEntry():
                self.anomalies.append(entry)

    def add_steps(self, lines: Sequence[Any]) -> None:
        """Add a batch of `RunReader.batches` to the curves and totals."""
        first = lines[0].step + 1
        self.losses.add(first, *[line.loss for line in lines])
        self.grad_norms.add(first, *[line.grad_norm for line in lines])
        self.learning_rates.add_known(first, *[line.learning_rate for line in lines])
        # A line has the validation that preceded its step, and only a batch's first can have one.
        self.valid_losses.add_known(first - 1, lines[0].valid_loss)
        self.spikes |= {it.spike_since: it.step for it in lines if it.spike_since is not None}
        took = [training_seconds(lines[0]), *[line.seconds for line in lines[1:]]]
        rates: list[float | None] = []
        for line, seconds in zip(lines, took, strict=True):
            if seconds <= 0 or not line.tokens:
                rates.append(None)
                continue
            rates.append(line.tokens / seconds)
            # Steps of an older version lack the GPUs and FLOPs, so they are summed separately.
            key = line.gpus, line.peak_flops
            if (total := self.sums.get(key)) is None:
                total = self.sums[key] = defaultdict(float, gpus=key[0], peak_flops=key[1])
            total["seconds"] += seconds
            total["tokens"] += line.tokens
            total["flops"] += line.flops or 0.0
        self.rates.add_known(first, *rates)


def report(run_dir: Path, other: Path | None = None) -> str:
    """Return the HTML report of the run in `run_dir`.

    The curves of the run, log or TensorBoard folder `other` are drawn for comparison. Raises
    ValueError if either has no run.
    """
    run = _read(run_dir)
    beneath = _read_other(other) if other is not None else _Run()
    stats = run.stats
    status = status_now(stats, run_dir)
    incidents = stats.history.incidents
    in_time = [Mark(it.at, number, it.headline) for number, it in enumerate(incidents, start=1)]
    on_curve = [
        mark._replace(place=incident.step + 1)
        for mark, incident in zip(in_time, incidents, strict=True)
        if incident.step is not None and not run.repeats.is_abandoned(incident.step, incident.at)
    ]
    bands = _bands(run, status)
    ends = [step for it in (run, beneath) for step in (*it.losses.steps[:1], *it.losses.steps[-1:])]
    chart = partial(step_chart, marks=on_curve, bands=bands, covers=ends)
    losses = chart("the loss", run.losses, beneath.losses)
    valid_losses = chart("the validation loss", run.valid_losses, beneath.valid_losses)
    # These axes start at 0, so that dips and spikes are to scale.
    chart = partial(chart, from_zero=True)
    grad_norms = chart("the gradient norm", run.grad_norms, beneath.grad_norms)
    learning_rates = chart("the learning rate", run.learning_rates, beneath.learning_rates)
    rates = chart("tokens per second", run.rates, beneath.rates)
    ranks = slot_chart(run.launches, in_time)
    compared = "" if other is None else f"The gray curve is {other}."
    first = status.first_layout
    layout = f"First layout: {first_layout_of(first)}." if first else ""
    slowest = [
        (device, ratio, stats.slow[device].reason if device in stats.slow else "")
        for device, ratio in status.slowest_devices.items()
    ]
    changes = [
        (it.iteration, "; ".join(map(change_without_text, it.changes)))
        for it in status.flag_changes
    ]
    shown = f"{status.name} {run_dir} {run_dir.absolute()}"
    run.secrets.update(*(texts_of(command, shown) for command in run.commands))
    parts = [
        _head(status, run),
        _notes(run),
        _section("Incidents", _incidents(run)),
        _section("Loss", _wide(losses), f"{layout} {compared}".strip()),
        _section("Validation loss", _wide(valid_losses)),
        _section("Gradient norm", _wide(grad_norms)),
        _section("Learning rate", _wide(learning_rates)),
        _section("Changes of flags and code", _table(("from iteration", "change"), (0,), changes)),
        _section("Spikes, NaNs and rollbacks", _anomalies(run.anomalies)),
        _section(
            "Throughput",
            _wide(rates),
            f"{_mean_speed(run)} {compared if beneath.rates.steps else ''}",
        ),
        _section("Time breakdown", _time(status), GOODPUT),
        _section("Ranks", _wide(ranks)),
        _section("Slowest GPUs", _table(("GPU", "relative compute time", ""), (1,), slowest)),
        _section("Protection", _protection(status)),
        _section("Plans", _plans(run)),
        _configuration(run_dir, stats, run.secrets),
    ]
    title = escape(f"{status.name}: {status.state}")
    return "\n".join(
        [
            '<!doctype html><html lang="en"><head><meta charset="utf-8">',
            '<meta name="viewport" content="width=device-width, initial-scale=1">',
            f"<title>{title}</title><style>{STYLE}</style></head><body>",
            *(_redacted(part, run.secrets) for part in parts if part),
            "</body></html>\n",
        ]
    )


def _redacted(html: str, secrets: set[str]) -> str:
    """Remove the secrets from the text between the tags."""
    pieces = re.split(r"(<[^>]*>)", html)
    texts = [unescape(piece) for piece in pieces[::2]]
    shown = without_secrets(texts, secrets)
    pieces[::2] = map(escape, shown)
    return html if shown == texts else "".join(pieces)


def _read(run_dir: Path) -> _Run:
    run = _Run()
    reader = open_run(run_dir)
    run.secrets |= secrets_of_config(config := read_config(run_dir))
    run.commands.append(config.get("script", {}).get("arguments", ()))
    for batch in reader.batches():
        if isinstance(batch, list):
            run.add_steps(batch)
        else:
            run.add_entry(batch)
        # The report has no statistics of the last hour, so none are kept.
        run.stats.add_batch(batch, now=float("inf"))
    run.launches[-1].ended_at = run.stats.last_at
    run.torn = reader.torn
    return run


def _read_other(path: Path) -> _Run:
    if is_run(path):
        return _read(path)
    run = _Run()
    curve = read_curve(path)
    for iteration, reading in curve.readings.items():
        # A log has 0 as the mean of iterations that were all skipped.
        if (loss := reading.loss(curve.main)) or not reading.skipped:
            run.losses.add(iteration, loss)
    return run


def _notes(run: _Run) -> str:
    """Return notes on a run's truncated file lines, unknown journal entries and clock jumps."""
    notes = [f"The last line of {name} is incomplete and is ignored." for name in run.torn]
    if unknown := run.stats.unknown:
        names = ", ".join(f"{name} ({number})" for name, number in unknown.most_common(10))
        notes.append(f"Journal entries that this version does not know are ignored: {names}.")
    if run.stats.clock_skew > 1.0:
        skew = duration(run.stats.clock_skew)
        notes.append(f"A system clock was changed by {skew}. All times follow the job's own clock.")
    return "".join(map(_note, notes))


def _head(status: JobStatus, run: _Run) -> str:
    incidents = run.stats.history.incidents
    took = [it.seconds for it in incidents if it.seconds is not None and not it.is_cut_short]
    stats = {
        **progress_rows(status.progress),
        "goodput": "?" if status.goodput is None else f"{status.goodput:.1%}",
        **({"slowdown": str(status.slowdown)} if status.slowdown else {}),
        "incidents": f"{len(incidents):,}",
        **({"mean time to recover": duration(sum(took) / len(took))} if took else {}),
        **_repeated(run),
    }
    shown = "".join(
        f"<div><dt>{name}</dt><dd>{escape(value)}</dd></div>" for name, value in stats.items()
    )
    action = attention_for(status, HostClocks("").wall())
    return (
        f"<h1>{escape(status.name)}: {status.state}</h1><p>Action: {escape(str(action))}</p>"
        f'{_note(f"Reason: {status.reason}")}<dl class="figures">{shown}</dl>'
    )


def _repeated(run: _Run) -> dict[str, str]:
    incidents = run.stats.history.incidents
    counts = {
        "iterations repeated after incidents": sum(it.repeated_steps for it in incidents),
        "iterations abandoned": sum(it.last + 1 - it.first for it in run.repeats.abandoned),
    }
    return {name: f"{count:,}" for name, count in counts.items() if count}


def _protection(status: JobStatus) -> str:
    copies = status.snapshot_copies
    snapshots = snapshots_of(
        copies, status.snapshot_interval, status.why_no_snapshots, status.snapshot_interval_cause
    )
    why = status.why_no_guests
    notes = {
        "Level of protection": protection_of(status),
        "No guests (replicas at reduced TP)": no_guests(why) if why else "",
        "Snapshots": snapshots,
        "Snapshot cost": snapshot_cost_of(status),
    }
    return "".join(
        f"<p>{name}: {escape(with_period(note))}</p>" for name, note in notes.items() if note
    )


def _section(title: str, content: str, note: str = "") -> str:
    return f"<h2>{title}</h2>{_note(note)}{content}" if content else ""


def _note(text: str) -> str:
    return f'<p class="dim">{escape(text)}</p>' if text else ""


def _wide(drawing: str) -> str:
    """Wrap a drawing or a table so that it scrolls in a narrow window."""
    return f'<div class="wide">{drawing}</div>' if drawing else ""


def _bands(run: _Run, status: JobStatus) -> list[Band]:
    """Return the shaded steps of the curves."""
    faults = [it for it in run.anomalies if isinstance(it, AnomalyEntry)]
    spikes = {it.step for it in faults if not run.repeats.is_abandoned(it.step, it.at)}
    ranges: dict[str, Sequence[tuple[int, int]]] = {
        "abandoned": [(it.first, it.last) for it in run.repeats.abandoned],
        "repeated": [
            (it.first, it.last) for it in run.repeats.repeated(run.stats.history.incidents)
        ],
        "skipped": status.skipped_batches,
        "changed": [(it.iteration - 1, it.iteration - 1) for it in status.flag_changes],
        "spike": [(step, run.spikes.get(step, step)) for step in sorted(spikes)],
    }
    return [
        Band(first + 1, last + 1, kind)
        for kind, found in ranges.items()
        for first, last in found[-MAX_ROWS:]
    ]


def _anomalies(entries: Sequence[AnomalyEntry | RollbackEntry]) -> str:
    rows = []
    for entry in entries:
        when = step_name(entry.step)
        if isinstance(entry, AnomalyEntry):
            event = f"{entry.kind} in {when} ({entry.diagnosis}), response: {entry.action}"
        else:
            skipped = batch_names((it.start, it.stop - 1) for it in entry.skipped)
            event = "skip" if entry.only_skips else f"rollback {rollback_of(entry)}"
            event += f", leaving out {skipped}" if skipped else ""
        rows.append((time_of_day(entry.at), [event, entry.reason]))
    return _table(("time", "event"), (), rows)


def _time(status: JobStatus) -> str:
    """Return the time breakdown as a waterfall chart, in which each bar starts where the last
    ends."""
    total = sum(status.time_breakdown.values())
    rows: list[str] = []
    before = 0.0
    for state, meaning in STATES.items():
        share = status.time_breakdown.get(state, 0.0) / total if total else 0.0
        if share > 0:
            place = f"margin-left:{before:.2%};width:{share:.2%}"
            cells = _cells(
                (STAGES.get(state, state), meaning, duration(share * total), f"{share:.1%}"),
                (2, 3),
            )
            rows.append(
                f'<tr>{cells}<td class="track"><div class="bar {state}" style="{place}"></div>'
                "</td></tr>"
            )
            before += share
    return _wide(f"<table>{''.join(rows)}</table>") if rows else ""


def _mean_speed(run: _Run) -> str:
    speed = speed_of(list(run.sums.values()))
    known = (f"{value} {name}" for name, value in rates_of(speed).items() if value)
    return (
        "The curve shows tokens per second. The mean over the whole run, including recoveries, is "
        f"{', '.join(known)}."
    )


def _incidents(run: _Run) -> str:
    rows = []
    for number, incident in enumerate(run.stats.history.incidents, start=1):
        lines = [str(incident)]
        if incident.step is not None and run.repeats.is_abandoned(incident.step, incident.at):
            name = step_name(incident.step)
            lines.append(f"The job later went back and abandoned {name}, so the curves omit this.")
        if incident.log_file:
            lines.append(f"Log: {incident.log_file}")
        rows.append((number, [*lines, *(f"> {line}" for line in incident.log)]))
    return _table(("#", "time, place, cause and outcome"), (0,), rows)


def _plans(run: _Run) -> str:
    rows = [
        (
            time_of_day(plan.at),
            _replicas(plan),
            f"{plan.throughput:.1%}",
            [plan.reason, *run.findings[plan.generation]],
        )
        for plan in run.plans
    ]
    title = counted(len(rows), "plan")
    title += ", with what each recovery kept and checked" if any(run.findings.values()) else ""
    table = _table(("time", "layout", "expected speed", "reason"), (0, 2), rows)
    return f"<details><summary>{title}</summary>{table}</details>" if rows else ""


def _replicas(plan: PlanEntry) -> str:
    guests = plan.guests or ()
    layout = replicas_of(plan.degrees, guests)
    named = "; ".join(few(map(guest_of, guests)))
    return explaining_guests(f"{layout}: {named}") if guests else layout


def _configuration(run_dir: Path, stats: JobStats, secrets: set[str]) -> str:
    def shown(settings: Mapping[str, Any]) -> str:
        # YAML may quote or fold a secret, after which it would not be found.
        hidden = without_secrets(_without_texts(settings), secrets | secrets_of_config(settings))
        return escape(yaml.safe_dump(hidden, sort_keys=False))

    config = read_config(run_dir)
    if not config:
        return ""
    content = shown(config if is_of_frozen_loop(config) else upgraded(config))
    text = f"<details><summary>config.yaml</summary><pre>{content}</pre></details>"
    if stats.updated:
        updated = shown(stats.updated)
        text += f"<details open><summary>Changed by updates</summary><pre>{updated}</pre></details>"
    return f"<h2>Configuration</h2>{text}"


def _without_texts(settings: Mapping[str, Any]) -> dict[str, Any]:
    shown = dict(settings)
    if ARGUMENTS in shown:
        shown[ARGUMENTS] = without_texts(shown[ARGUMENTS])
    if "arguments" in (script := shown.get("script", {})):
        shown["script"] = {**script, "arguments": without_texts(script["arguments"])}
    return shown


def _table(head: Sequence[str], numbers: Sequence[int], rows: Sequence[Sequence[object]]) -> str:
    """Return an HTML table of the last `MAX_ROWS` rows. The columns in `numbers` are
    right-aligned.
    """
    if not rows:
        return ""
    omitted = len(rows) - MAX_ROWS
    note = _note(f"The first {omitted:,} rows are omitted.") if omitted > 0 else ""
    body = "".join(f"<tr>{_cells(row, numbers)}</tr>" for row in rows[-MAX_ROWS:])
    return note + _wide(f"<table><tr>{_cells(head, numbers, 'th')}</tr>{body}</table>")


def _cells(row: Sequence[object], numbers: Sequence[int], tag: str = "td") -> str:
    return "".join(
        (f'<{tag} class="number">' if column in numbers else f"<{tag}>")
        + f"{_content(cell)}</{tag}>"
        for column, cell in enumerate(row)
    )


def _content(cell: object) -> str:
    """Return a cell's HTML. A list has its text, and then lines of details."""
    text, *details = cell if isinstance(cell, list) else [cell]
    return escape(str(text)) + "".join(map(_note, details))
