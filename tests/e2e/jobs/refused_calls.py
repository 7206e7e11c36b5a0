"""Lets a fork server fail to fork workers when it is imported there."""

from everstep.elastic.agent import fork_server


def refuse(pid: int) -> int:
    """In the place of `pidfd_open`."""
    raise LookupError("this system has no such call")


fork_server.pidfd_open = refuse
