"""A job's settings, and the files and command lines that they come from."""
