"""Which values of a command or an environment count as secrets, and how errors lose them."""

import shlex
from multiprocessing import Pipe

import msgspec
import pytest

from everstep.elastic.protocol.messages import Relaunch, ScriptRaised
from everstep.elastic.protocol.topology import Member
from everstep.elastic.run_files.redaction import (
    is_harmless,
    redacted,
    secrets_of_command,
    secrets_of_environment,
    secrets_of_variables,
)
from everstep.elastic.worker.link import AgentLink
from everstep.health.error_causes import cause_in
from everstep.health.events import DeviceId


@pytest.mark.parametrize(
    ("line", "secrets"),
    [
        ("--developer-token abc --lr 1", {"abc"}),
        ("--api-keys abc def --lr 1", {"abc", "def"}),
        ("--header 'Authorization: Basic abc'", {"Basic abc"}),
        ("--data-path 'https://example.com/a?sig=abc&v=1'", {"abc"}),
        ("-c 'python gpt.py --hub-token abc'", {"abc"}),
        ("--data-path '0.3 /data/passages 0.7 /data/turkey /data/wiki'", set()),
        ("--image-token-index 151655 --label-key output dataset.input_key=question", set()),
    ],
)
def test_secrets_are_told_from_training_flags(line, secrets):
    assert secrets_of_command(shlex.split(line)) == secrets


def test_a_count_of_tokens_in_the_environment_is_no_secret(monkeypatch):
    monkeypatch.setattr("os.environ", {"TRAIN_TOKENS": "300000000", "HF_TOKEN": "abc"})
    assert secrets_of_environment() == {"abc"}


@pytest.fixture
def secrets(monkeypatch):
    monkeypatch.setattr("sys.argv", ["train.py", "--hub-token", "hush-flag"])
    variables = {
        "HF_TOKEN": "hush-ecc-1",
        "SLACK_WEBHOOK_URL": "https://chat.invalid/services/hush",
        "STORAGE_CONNECTION_STRING": "AccountName=a;AccountKey=hush-key",
        "KEY_STORE": "memory",
    }
    monkeypatch.setattr("os.environ", variables)


@pytest.mark.parametrize(
    "error",
    [
        "HTTPError: 403 for https://s3.invalid/a?X-Amz-Credential=hush&X-Amz-Signature=hush&v=1",
        "ConnectionError: Max retries exceeded with url: /services/hush (Caused by a timeout)",
        "OSError: postgresql://me:hush@db.invalid/runs is unreachable",
        "ValueError: hush-ecc-1, hush-flag and hush-key are invalid",
        "ValueError: {'Authorization': 'Bearer hush-0123456789abcdef'}",
    ],
)
def test_an_error_loses_its_secrets_and_keeps_its_cause(secrets, error):
    shown = redacted(error)
    assert "hush" not in shown
    assert cause_in(shown) is cause_in(error)
    assert redacted(shown) == shown


@pytest.mark.parametrize(
    "error",
    [
        "RuntimeError: CUDA out of memory",
        "KeyError: 'decoder.final_layernorm.weight'",
        "Missing key: embedding.weight, key=optimizer.state, token=151655",
        "HTTPError: 404 for https://hub.invalid/a?revision=main&max_tokens=1000000",
    ],
)
def test_an_error_without_secrets_is_unchanged(secrets, error):
    assert redacted(error) == error


def test_a_rank_reports_its_error_without_secrets_but_its_settings_unchanged(secrets):
    def raised(text):
        member = Member(DeviceId(0, 0), 1)
        return ScriptRaised(1, member, 5, text, text, relaunch=Relaunch(text, derived="hush-flag"))

    rank, worker = Pipe()
    with rank, worker:
        AgentLink(rank).send(raised("bad hush-flag"))
        assert worker.recv_bytes() == msgspec.msgpack.encode([raised("bad [redacted]")])


def test_a_word_that_only_contains_pass_or_key_names_no_secret():
    secret = {"PGPASSWORD", "SSHPASS", "DB_PASS", "APIKEY", "accessKeyId", "API_KEY2"}
    names = secret | {"COMPASS_ROOT", "KEYCLOAK_USER", "PASSAGES", "MONKEY_PATCH"}
    assert secrets_of_variables({name: name for name in names}) == secret


def test_common_variables_are_stored_but_not_the_secrets_of_their_libraries():
    stored = {"HF_HOME", "WANDB_MODE", "PYTHONUNBUFFERED", "TF_CPP_MIN_LOG_LEVEL", "KMP_AFFINITY"}
    names = stored | {"HF_TOKEN", "HF_ENDPOINT", "WANDB_API_KEY", "LANGFUSE_SK"}
    assert {name for name in names if is_harmless(name, "value")} == stored
