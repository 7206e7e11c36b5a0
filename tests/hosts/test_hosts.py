"""The hosts themselves."""

import subprocess

from tests.hosts.hosts import Hosts

LOOK = (
    "hostname; id -un; cat /proc/sys/kernel/random/boot_id; cut -d. -f1 /proc/uptime; ls /tmp/home"
)


def test_hosts_share_only_their_folders_and_forget_the_rest_at_a_reboot(tmp_path):
    def run(node, line):
        command = *hosts.as_user(node, tmp_path), "sh", "-ec", line
        return subprocess.check_output(command, text=True).split()

    with Hosts(2, tmp_path) as hosts:
        run(1, "touch ~/local shared")
        name, user, boot, uptime = run(0, LOOK)
        assert (name, user, run(0, "ls")) == ("n0", "user", ["shared"])
        before = run(1, LOOK)
        assert before[2] != boot
        assert int(before[3]) >= int(uptime) + 24 * 3600
        assert before[4:] == ["local"]

        hosts.power_off(1)
        hosts.boot(1)
        after = run(1, LOOK)
        assert after[2] != before[2]
        assert after[4:] == []
