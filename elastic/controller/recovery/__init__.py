"""The way from a failure to the next plan."""
