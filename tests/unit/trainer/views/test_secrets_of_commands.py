"""Which values of a command or an environment count as secrets."""

import shlex

import pytest

from everstep.trainer.views.redaction import secrets_of_command, secrets_of_environment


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
