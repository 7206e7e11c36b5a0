"""Unix users who share a folder, and what a colleague does to take over a run there.

The users are two of the system's own accounts with one primary group, as Debian's `_apt` and
`nobody`, because Slurm needs real ones. Acting as them takes root.
"""

import os
import pwd
import re
import subprocess
import sys
import tempfile
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from everstep.elastic.run_files.secret_files import PREFIX

EVERSTEP = sys.executable, "-m", "everstep"


@dataclass
class User:
    name: str
    uid: int
    gid: int
    home: Path

    def words(self, umask="022", cwd=None):
        """What starts a program as this user, with nothing of root's."""
        ids = f"--reuid={self.uid}", f"--regid={self.gid}", "--clear-groups"
        own = f"HOME={self.home}", f"USER={self.name}", f"LOGNAME={self.name}"
        enter = "sh", "-c", f'cd "$0" && umask {umask} && exec "$@"', str(cwd or self.home)
        return "setpriv", *ids, "env", *own, *enter

    def everstep(self, *arguments, **options):
        """Run a command to its end, and return its exit code and output."""
        line = *self.words(), *EVERSTEP, *map(str, arguments)
        done = subprocess.run(line, capture_output=True, text=True, **options)
        return done.returncode, done.stdout + done.stderr


@contextmanager
def team():
    """Yield a folder that is set up as the manual says, two users of its group, and an outsider."""
    group = pwd.getpwnam("nobody").pw_gid
    accounts = [it for it in pwd.getpwall() if it.pw_uid]
    members = [it for it in accounts if it.pw_gid == group][-2:]
    if os.geteuid() or len(members) < 2:
        pytest.skip("needs root, and two accounts in the group of nobody")
    outsider = next(it for it in accounts if group not in os.getgrouplist(it.pw_name, it.pw_gid))
    # Other users may not enter pytest's folders.
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        root = Path(name)
        root.chmod(0o755)
        users = [
            User(it.pw_name, it.pw_uid, it.pw_gid, root / it.pw_name) for it in (*members, outsider)
        ]
        for user in users:
            user.home.mkdir(0o700)
            os.chown(user.home, user.uid, user.gid)
        (shared := root / "shared").mkdir()
        os.chown(shared, 0, group)
        shared.chmod(0o2775)
        yield shared, *users


def pager(name):
    """A notify.command that notes who ran it, with a secret that has the same `name`."""
    return f'notify.command=: token-of-{name}; echo "$(id -un) $EVERSTEP_EVENT" >> {name}.pager'


def change_the_pager(job, user, **options):
    """Give a running job a new notify.command as `user`, and check it with a trial message."""
    code, said = user.everstep("update", job.run_dir, "--set", pager("third"), **options)
    assert code == 0 and "token-of" not in said, said + job.logs()
    code, said = user.everstep("status", job.run_dir, "--notify", **options)
    assert code == 0, said + job.logs()
    assert f"{user.name} trial\n" in (job.folder / "third.pager").read_text()


def check_taken_over(job, colleague, losses):
    """Assert that the second launch has needed one plan, and that the run has these `losses`."""
    (restart,) = job.entries("restart")
    (plan,) = (it for it in job.entries("plan") if it["at"] > restart["at"])
    assert plan["resume_step"] > 0 and len(job.entries("settings_changed")) == 1
    assert not [it for it in job.entries("taken_back") if it["generation"] > plan["generation"]]
    assert [(line["step"], line["loss"]) for line in job.steps()] == [*enumerate(losses)]
    # The command for a checkpoint may still follow.
    paged = (job.folder / "third.pager").read_text().splitlines()
    assert paged.count(f"{colleague.name} end") == 1, paged
    second = job.folder / "second.pager"
    assert not second.exists() or " end" not in second.read_text()
    for path in job.run_dir.rglob("*"):
        if path.is_file() and path.stat().st_mode & 0o044:
            assert not re.search(b"token-of-", path.read_bytes()), path
    assert all(path.stat().st_mode & 0o077 == 0 for path in job.run_dir.glob(f"{PREFIX}*"))
