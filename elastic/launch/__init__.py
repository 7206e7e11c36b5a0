"""Starts a job's processes on one machine, and carries users' requests to a running job."""
