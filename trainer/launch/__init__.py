"""A job's start, in which all problems are reported together before any worker starts.

`reading` turns a command line or a job file into a `RunConfig`. `resuming` compares it with the
stored run, `preflight` looks at the machine, and `starting` runs the controllers and agents, from
a `RunSpec`. The nodes of a Slurm or torchrun `allocation` meet first.
"""
