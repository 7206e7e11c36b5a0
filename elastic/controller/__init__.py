"""The job's state machine, which turns each event into effects.

`controller.py` keeps a `HookedJob`, or a `RestartsJob` for a command without hooks, and the folders
are their parts. The attempts and bans of the failure policy are one record in the store
(`protocol/attempts.py`), from which a new leader continues.
"""
