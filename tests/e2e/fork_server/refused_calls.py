"""Importing this module in a fork server makes it fail to fork workers."""

from everstep.elastic.agent import fork_server


def refuse(pid: int) -> int:
    """In the place of `pidfd_open`."""
    raise LookupError("this system has no such call")


fork_server.pidfd_open = refuse
