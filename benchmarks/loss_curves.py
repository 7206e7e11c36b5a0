"""Run the spike detector on the long loss curves among Megatron-LM's golden values.

    python -m benchmarks.loss_curves MEGATRON_LM

These are real training runs that ended well, so none should be rolled back. They have no gradient
norms, and most list only every fifth iteration. Each listed value counts as one step here.

In the 31 curves, the detector finds 9 spikes and would roll back none. But since the curves are
coarse, two spikes that healed by themselves may have outlasted the default spike.patience.
"""

from __future__ import annotations

import argparse
import json
import math
from collections.abc import Iterator
from pathlib import Path

from benchmarks.lib.common import run_main
from everstep.elastic.config.numerics import SpikeConfig
from everstep.trainer.features.numerics.judging.loss_curve import LossCurve
from everstep.trainer.features.numerics.judging.trigger import LARGE_RISE

CASES = "tests/functional_tests/test_cases"
MIN_VALUES = 400


def long_curves(cases: Path) -> Iterator[tuple[str, dict[int, float]]]:
    """Yield the name of each long curve, and its losses by iteration."""
    for path in sorted(cases.rglob("golden_values*.json")):
        listed = json.loads(path.read_text() or "{}").get("lm loss", {})
        values = listed.get("values", {})
        if isinstance(values, list):
            first, interval = listed["start_step"], listed["step_interval"]
            values = {first + index * interval: value for index, value in enumerate(values)}
        losses = {int(at): float(it) for at, it in values.items() if math.isfinite(float(it))}
        if len(losses) >= MIN_VALUES:
            yield f"{path.parent.name} ({path.stem.removeprefix('golden_values_')})", losses


def main() -> None:
    """Print each alarm, and fail if the default settings would roll a curve back."""
    parser = argparse.ArgumentParser(description="Look for spikes in Megatron-LM's loss curves.")
    parser.add_argument("checkout", type=Path, help="A checkout of Megatron-LM.")
    cases = parser.parse_args().checkout / CASES
    settings, curves = SpikeConfig(), list(long_curves(cases))
    if not curves:
        parser.error(f"{cases} has no long loss curves. Give the root of a Megatron-LM checkout.")
    spikes = rollbacks = large = 0
    largest = 0.0
    for name, losses in curves:
        print(f"{name}: {len(losses):,} values", flush=True)
        curve = LossCurve(settings)
        for iteration, loss in losses.items():
            reading = curve.add(iteration - 1, loss, grad_norm=1.0)
            if reading.kind and reading.bounds:
                above = f"loss {loss:.3f} is above {reading.bounds.loss:.3f}"
                print(f"    iteration {iteration}: {above} ({reading.in_a_row} in a row)")
            spikes += reading.in_a_row == 1
            large += reading.rise.loss >= LARGE_RISE
            largest = max(largest, reading.rise.loss)
            rollbacks += reading.in_a_row == settings.patience
    values = sum(len(losses) for _, losses in curves)
    print(f"{len(curves)} curves, {values:,} values: {spikes} spikes, {rollbacks} rollbacks")
    print(f"Losses that are high enough for a replay: {large}")
    print(f"The largest loss was {largest:.2f} times its recent level.")
    if rollbacks:
        raise SystemExit(1)


if __name__ == "__main__":
    run_main(main)
