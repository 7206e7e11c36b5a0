"""Lets a rank recover in its own process, by undoing its run of the script. Begin with `runs`."""
