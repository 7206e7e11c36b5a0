"""Computes the next plan and its reason from the surviving workers and their state."""
