"""Flags that are pasted into a job file mean what they did in the shell, or are refused."""

import re
import subprocess
import textwrap

import pytest

from everstep.trainer.config.file import ConfigError
from everstep.trainer.config.short_job import load_as_written


@pytest.fixture
def read(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def read(flags, style="|", path="/train.py"):
        text = f"script:\n  path: {path}\n  arguments: {style}\n{textwrap.indent(flags, '    ')}\n"
        (tmp_path / "job.yaml").write_text(text)
        return [*load_as_written(tmp_path / "job.yaml").script.arguments]

    return read


def in_bash(flags):
    line = f"printf '%s\\0' {textwrap.indent(flags, '    ')}"
    return subprocess.check_output(["bash", "-c", line], text=True).split("\0")[:-1]


@pytest.mark.parametrize("style", ["|", "|-", ">", ">-", ""])
@pytest.mark.parametrize("end", [" \\\n", "\\\n", " \\  \n"])
def test_backslashes_at_the_ends_of_lines_separate_flags(read, style, end):
    flags = end.join(["--lr 1e-3", "--data-path 0.3 web", "--bf16", ""]).rstrip()
    assert read(flags, style) == ["--lr", "1e-3", "--data-path", "0.3", "web", "--bf16"]


@pytest.mark.parametrize(
    "flags",
    [
        "--a '$SCRATCH/x' '~/x' '$(id)' '`id`' '|'",
        r'--a \$HOME "\$HOME" "\`" "a\\b\"c\d" \~/x "~/x"',
        "--pattern ^mlp$ --price 5$ \"a$\" x~/y ~model.hook --b=c#d '$'",
        r"--name a\ \ b\ #c",
        '--a "one \\\ntwo"  # costs $5, see `make help`',
    ],
)
def test_what_a_shell_leaves_alone_stays(read, flags):
    wanted = in_bash(flags)
    assert read(flags + "\n--z") == [word.replace("one     ", "one ") for word in wanted] + ["--z"]


@pytest.mark.parametrize(
    ("flags", "named"),
    [
        ("--save $SCRATCH/llama", "$SCRATCH"),
        ('--save "${SCRATCH}/llama"', "${SCRATCH}"),
        ("--lr ${LR:-1e-3}", "${LR"),
        ('"$@"', "$@"),
        ("--save ~/llama", "~/"),
        ("--save ~ada/llama", "~ada/"),
        ("checkpoint.save=~/llama", "~/"),
        ("--save ~", "~"),
        ("$(touch ran)", "$("),
        ('--name "`touch ran`"', "`"),
        ("--seq-length $((2 * 1024))", "$("),
        ("--bf16 2>&1 | tee ran", "2>&1"),
        ("--bf16 > ran", ">"),
        ("--bf16 && touch ran", "&&"),
    ],
)
def test_what_a_shell_would_expand_or_run_is_refused(read, tmp_path, flags, named):
    with pytest.raises(ConfigError, match=re.escape(f"script.arguments: {named} means something")):
        read(flags)
    assert not (tmp_path / "ran").exists()


@pytest.mark.parametrize(
    "word",
    [
        "$SCRATCH/x",
        "--save=${SCRATCH}/x",
        "~/x",
        "$(cat flags)",
        "/scratch/$USER/run",
        "${SCRATCH:-/tmp}/x",
        "checkpoint.save=/x/run-${ID}",
        "/x/$(date +%s)",
    ],
)
def test_a_list_or_a_path_that_counts_on_a_shell_is_refused(read, word):
    with pytest.raises(ConfigError, match=r"script\.arguments: .* means something to a shell"):
        read(f"- --save\n- {word}", style="")
    with pytest.raises(ConfigError, match=r"script\.path: .* means something to a shell"):
        read("--bf16", path=word)


def test_a_list_keeps_patterns_and_the_scripts_own_templates(read):
    words = ["^mlp$", "logger.name=${model.name}", "~model.hook", "a=${root}/x", "a=${A.b}"]
    words += "a=${oc.env:HOME}/x", "GPU=$LOCAL_RANK exec train"
    assert read("\n".join(f"- {word}" for word in words), style="") == words
