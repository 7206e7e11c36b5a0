"""The do-no-harm oracle, which watches a user's files while a real job runs.

It imports nothing of everstep, so that a mistake there cannot excuse itself.
"""
