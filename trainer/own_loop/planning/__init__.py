"""The planner of everstep's own loop. This package is pure."""
