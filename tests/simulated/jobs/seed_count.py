"""How many seeded jobs a simulation runs."""

import os

SEEDS = int(os.environ.get("EVERSTEP_SIM_SEEDS", "200"))
