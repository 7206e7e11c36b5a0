"""What the launcher and the commands do for a job on everstep's own loop."""
