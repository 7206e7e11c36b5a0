"""`everstep gpu-check`, which tries each of everstep's mechanisms on a machine's GPUs."""
