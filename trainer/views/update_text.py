"""The journal's entries about updates as sentences, for `everstep update` and the job's output."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

_SENTENCES = {
    "update_requested": "a worker checks update {id} while the job trains, which takes a moment",
    "update_skipped": "update {id} changes nothing, as {reason}",
    "update_refused": "update {id} is refused, and the job trains on: {reason}",
    "update_applied": "update {id} is applied, from {first} on",
    "update_reverted": (
        "update {id} failed, so the job repeats {first} with its old {command}: "
        "{reason}\n{traceback}"
    ),
}


def sentence_of(event: str, fields: Mapping[str, Any]) -> str | None:
    """What an entry says; None if it is not about an update, or has nothing to say."""
    if event == "update_checked" and fields["changes"]:
        lines = [f"  {change}" for change in fields["changes"]]
        return "\n".join([f"update {fields['id']} changes:", *lines, fields["diff"]]).strip()
    if event not in _SENTENCES:
        return None
    step = fields.get("step", 0)
    # Megatron counts its iterations from 1.
    words = {"first": f"iteration {step + 1}", "command": "command"}
    if fields.get("loop") == "everstep":
        words = {"first": f"step {step}", "command": "settings"}
    return _SENTENCES[event].format(**fields, **words).strip()
