"""The manual's commands for alarms, against a local server that has the services' limits."""

import json
import os
import re
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest

from everstep.elastic.leader import news
from everstep.elastic.leader.notifier import NotifySpec, tell_of_failure
from everstep.elastic.run_files.not_started import note_not_started
from everstep.trainer.views.status_text import status_text

PAGE = (Path(__file__).parents[3] / "docs/on-call.md").read_text()
APPRISE = {
    url.partition(":")[0]: (url, command)
    for url, command in re.findall(r"^# With APPRISE_URLS=(\S+).*\n(.*)", PAGE, re.M)
}
ERROR = "ValueError: \x1b[31mbad\x1b[0m \x1b]0;title\x07shard\0 \x9b2J\r~!id "
CONTROL = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]")
LOCAL_APPRISE = """
import os, sys
from requests.adapters import HTTPAdapter
from apprise.cli import main

def send(adapter, request, *, send=HTTPAdapter.send, **_):
    request.url = f"http://127.0.0.1:{os.environ['PORT']}/{request.url.partition('://')[2]}"
    return send(adapter, request)

HTTPAdapter.send = send
sys.exit(main())
"""
"""The real program, all of whose requests go to the local server."""
MAIL = """
import json, sys
with open("mail.json", "w") as file:
    json.dump([*sys.argv[1:], sys.stdin.buffer.read().decode()], file)
"""


class Services(BaseHTTPRequestHandler):
    def do_POST(self):
        sent = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        if self.path == "/events.pagerduty.com/v2/enqueue":
            text, most, code = sent["payload"]["summary"], 1024, 202
        else:
            assert self.path.startswith("/hooks.slack.com/services/")
            (part,) = sent["attachments"]
            text, most, code = f"{part['title']}\n{part['text']}", 40_000, 200
        is_accepted = len(text) <= most
        (self.server.accepted if is_accepted else self.server.refused).append(text)
        self.send_response(code if is_accepted else 400)
        self.end_headers()
        self.wfile.write(b"ok" if is_accepted else b"too long")

    def log_message(self, *_):
        pass


@pytest.fixture(autouse=True)
def programs(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(news, "RETRIES", 0)
    everstep = "from everstep.trainer.cli.main import main; main()"
    for name, code in ("apprise", LOCAL_APPRISE), ("mail", MAIL), ("everstep", everstep):
        (tmp_path / f"{name}_main.py").write_text(code)
        script = f'#!/bin/sh\nexec "{sys.executable}" "{tmp_path}/{name}_main.py" "$@"\n'
        (tmp_path / name).write_text(script)
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setenv("HOME", str(tmp_path))


@pytest.fixture
def server(monkeypatch):
    with HTTPServer(("127.0.0.1", 0), Services) as server:
        server.accepted, server.refused = [], []
        monkeypatch.setenv("PORT", str(server.server_port))
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server
        server.shutdown()


def raise_alarm(folder, command, words="word"):
    spec = NotifySpec(command, 600.0, "llama", folder, "/saved", 10, frozenset(), status_text)
    tell_of_failure(spec, ERROR + f"{words} " * 1000, 0.0)


def with_tokens(url):
    return re.sub(r"TOKEN_([ABC])", r"T0\1", url).replace("_KEY", "0KEY")


@pytest.mark.parametrize("service", ["slack", "pagerduty"])
def test_a_long_alarm_with_control_characters_arrives(tmp_path, monkeypatch, server, service):
    url, command = APPRISE[service]
    monkeypatch.setenv("APPRISE_URLS", with_tokens(url))
    raise_alarm(tmp_path, command)
    (text,) = server.accepted
    assert text.startswith("llama: failed, action needed now.") and not server.refused
    assert "ValueError: bad shard" in text and not CONTROL.search(text)


def test_pagerduty_refuses_that_alarm_with_the_whole_status(tmp_path, monkeypatch, server):
    url, command = APPRISE["pagerduty"]
    monkeypatch.setenv("APPRISE_URLS", with_tokens(url))
    raise_alarm(tmp_path, command.replace(" -b ", " -t "))
    assert server.refused and not server.accepted


@pytest.mark.parametrize("words", ["word", "\N{FIRE}" * 3])
def test_a_mail_has_short_lines_that_are_no_commands(tmp_path, words):
    (command,) = re.findall(r"'notify.command=(.*mail.*)'", PAGE)
    raise_alarm(tmp_path, command, words)
    _, subject, _, text = json.loads((tmp_path / "mail.json").read_text())
    assert subject.startswith("llama: failed") and subject.isprintable()
    assert text.count(words) == 1000 and not CONTROL.search(text)
    for line in f"Subject: {subject}", *text.splitlines():
        assert len(line.encode()) <= 998 and not line.startswith("~")


def test_the_crontab_mails_an_errors_backslashes_as_they_are(tmp_path):
    (command,) = re.findall(r"^\*/15 \* \* \* \* (.*)", PAGE, re.M)
    (run_dir := tmp_path / "llama").mkdir()
    note_not_started(run_dir, r"no file C:\0033c\corpus")
    subprocess.run(["/bin/sh", "-c", command.replace("/runs/llama", str(run_dir))], check=True)
    assert r"no file C:\0033c\corpus" in json.loads((tmp_path / "mail.json").read_text())[-1]
