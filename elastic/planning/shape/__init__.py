"""The description of a job that the planner works with."""
