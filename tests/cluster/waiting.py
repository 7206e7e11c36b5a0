"""Waits for the cluster itself. `Release.wait_until` waits for a job."""

import time

from tests.e2e.kubernetes.release import POLL_SECONDS, WAIT_SECONDS


def until(what, happened, *arguments):
    deadline = time.monotonic() + WAIT_SECONDS
    while not happened(*arguments):
        assert time.monotonic() < deadline, f"Waited {WAIT_SECONDS} s in vain for {what}."
        time.sleep(POLL_SECONDS)
