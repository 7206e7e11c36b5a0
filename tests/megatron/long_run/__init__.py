"""A three-node job that meets every kind of fault for half an hour."""
