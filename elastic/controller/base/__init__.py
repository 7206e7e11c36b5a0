"""The controller's events, phases, errors and journal entries, which all its parts share."""
