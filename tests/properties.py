"""Property tests are seeded. With EVERSTEP_SEARCH=N, they draw N times the examples, at random.

`make chaos` includes such a search. Keep any failure that it finds as an `@example`.
"""

import os
from math import ceil

from hypothesis import HealthCheck, is_hypothesis_test, settings
from hypothesis.internal.conjecture import providers

SEARCH = int(os.environ.get("EVERSTEP_SEARCH") or 0)
FROZEN = "tests/own_loop/"
"""The frozen loop seldom changes, so outside a search its tests draw a quarter of the examples."""
USED_BY_TOOLS = tuple(f"{FROZEN}unit/{part}/" for part in ("config", "data", "model", "weights"))
"""Its tests that draw all of them, because exports also rely on these parts."""


def load_profile():
    """Set the defaults of all property tests. Call this before they are imported."""
    # How long a case takes says how busy the machine is.
    untimed = settings(deadline=None, suppress_health_check=[HealthCheck.too_slow])
    settings.register_profile("seeded", untimed, derandomize=True, print_blob=True)
    settings.load_profile("seeded")
    if not SEARCH:
        # Hypothesis also draws the literals of imported modules, so a test's examples would depend
        # on which tests ran before it.
        providers._get_local_constants = providers.Constants


def scale_examples(items):
    """Set how much each test draws. A profile would not reach those with their own settings."""
    # The cases of a parametrized test share one function.
    for test, path in {(item.function, item.nodeid.partition("::")[0]) for item in items}:
        if not is_hypothesis_test(test):
            continue
        own = test._hypothesis_internal_use_settings
        if SEARCH:
            own = settings(own, derandomize=False, max_examples=SEARCH * own.max_examples)
        elif path.startswith(FROZEN) and not path.startswith(USED_BY_TOOLS):
            own = settings(own, max_examples=ceil(own.max_examples / 4))
        test._hypothesis_internal_use_settings = own
