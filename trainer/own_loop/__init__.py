"""everstep's own training loop, which runs job files and `everstep.train`, also on CPUs."""
