"""Lets the ranks of a plan find each other."""
