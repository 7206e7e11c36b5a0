"""The first step of a start: from a command line or a job file to the job's settings."""
