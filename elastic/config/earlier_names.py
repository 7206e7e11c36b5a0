"""Translates the names that stored settings had up to 0.10, when each reason was a setting."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

OF_MEGATRON: Final = {
    "why_no_hooks": "hooks",
    "why_no_snapshots": "snapshots",
    "why_not_in_place": "in_place",
    "why_not_fewer": "fewer_replicas",
    "why_exact_batch": "batch_tolerance",
    "why_no_recomputation": "recomputation",
    "why_no_skips": "skips",
}
OF_GUESTS: Final = {
    "why_not": "guests",
    "why_no_other_degrees": "other_degrees",
    "why_same_stages": "fewer_stages",
}


def with_reason_map(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return nested `settings` with all their reasons in megatron.why_not."""
    match settings:
        case {"megatron": dict(megatron)}:
            megatron, reasons = _split(megatron, OF_MEGATRON)
        case _:
            return dict(settings)
    if isinstance(megatron.get("guests"), dict):
        megatron["guests"], of_guests = _split(megatron["guests"], OF_GUESTS)
        reasons |= of_guests
    if reasons and isinstance(given := megatron.get("why_not", {}), dict):
        megatron["why_not"] = given | reasons
    return {**settings, "megatron": megatron}


def with_present_names(dotted: Mapping[str, Any]) -> dict[str, Any]:
    """Do the same for settings by their dotted names, as an update in the journal has them."""
    settings, reasons = _split(dotted, {f"megatron.{old}": it for old, it in OF_MEGATRON.items()})
    if "megatron.guests" in settings:
        settings["megatron.guests"], of_guests = _split(settings["megatron.guests"], OF_GUESTS)
        reasons |= of_guests
    return settings | {f"megatron.why_not.{feature}": why for feature, why in reasons.items()}


def _split(
    settings: Mapping[str, Any], features: Mapping[str, str]
) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the settings that are no reasons, and the reasons by their features."""
    others = {name: value for name, value in settings.items() if name not in features}
    return others, {features[name]: why for name, why in settings.items() if name in features}
