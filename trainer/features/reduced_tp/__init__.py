"""Guests, the replicas that train at a reduced TP degree, and their exchange with the others."""
