"""`everstep demo` and `everstep gpu-check`, which run small jobs and judge their results."""
