"""Keeps a job's flags, data and world the same in a recovery, and logs what each step reads."""
