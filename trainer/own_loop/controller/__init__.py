"""The controller's state of a job on everstep's own loop. This package is pure."""
