"""The changes of layout that no failure forces."""
