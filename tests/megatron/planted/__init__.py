"""No call that only everstep makes may end a job, whichever of them fails on real GPUs.

`places` finds these calls in a running job and makes one of them fail, and `job` runs that job.
"""
