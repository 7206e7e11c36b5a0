"""The checks of `everstep gpu-check` that run everstep's own loop."""
