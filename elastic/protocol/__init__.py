"""Defines messages, plans and journal events."""
