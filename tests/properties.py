"""Property tests are seeded. With EVERSTEP_SEARCH=N, they draw N times the examples, at random.

`make chaos` includes such a search. Keep any failure that it finds as an `@example`.
"""

import os

from hypothesis import HealthCheck, is_hypothesis_test, settings
from hypothesis.internal.conjecture import providers

SEARCH = int(os.environ.get("EVERSTEP_SEARCH") or 0)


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
    for test in {item.function for item in items} if SEARCH else ():
        if is_hypothesis_test(test):
            own = test._hypothesis_internal_use_settings
            longer = settings(own, derandomize=False, max_examples=SEARCH * own.max_examples)
            test._hypothesis_internal_use_settings = longer
