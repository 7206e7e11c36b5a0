"""What Megatron's rerun state machine remembers of earlier steps, which a snapshot keeps."""

from __future__ import annotations


def spike_history() -> tuple[dict[str, int], dict[str, float]]:
    """Return the history of Megatron's checks for large values, such as loss spikes."""
    from megatron.core.rerun_state_machine import get_rerun_state_machine

    held = vars(get_rerun_state_machine())
    return dict(held.get("large_value_counts", {})), dict(held.get("max_values", {}))


def load_spike_history(counts: dict[str, int], largest: dict[str, float]) -> None:
    """Restore the history that `spike_history` returned."""
    from megatron.core.rerun_state_machine import get_rerun_state_machine

    machine = get_rerun_state_machine()
    machine.large_value_counts = dict(counts)
    machine.max_values = dict(largest)
