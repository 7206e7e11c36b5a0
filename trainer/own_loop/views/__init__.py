"""The output of commands for a job on everstep's own loop."""
