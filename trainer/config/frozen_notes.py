"""The title under which `--help` lists what only the frozen loop had."""

FROZEN = "Only for everstep's own training loop (frozen)"
