"""Replicas that continue at reduced TP, or with fewer pipeline stages."""
