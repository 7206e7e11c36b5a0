"""The changes of settings that begin a new training stage on everstep's own loop."""
