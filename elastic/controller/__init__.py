"""The job's state machine, which turns each event into effects.

`controller.py` keeps a `HookedJob`, or a `RestartsJob` for a command without hooks, and the folders
are their parts. `reports.py` and `failure_reports.py` pass on to them what the agents report. The
failed attempts and all bans are one record in the store (`protocol/attempts.py`), from which a new
leader continues.
"""
