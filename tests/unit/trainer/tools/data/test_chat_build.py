"""`everstep data build` marks the answers of conversations, and names those that it cannot use."""

import gzip
import json
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import Mock

import pytest
from typer.testing import CliRunner

from everstep.trainer.cli.main import app
from everstep.trainer.tools.data.builder import data_set, part
from everstep.trainer.tools.data.builder.tokenizers import open_tokenizer
from everstep.trainer.tools.data.marks import open_marks
from everstep.trainer.tools.data.record import read_record
from everstep.trainer.tools.data.token_file import open_tokens
from tests.chat import END, MARKING, START, TEMPLATE, conversation, write_lines, write_tokenizer

transformers = pytest.importorskip("transformers")
GOOD = conversation("1+1?", "2")
RECORDS = [GOOD, conversation("Größe?", " 3 m\n", "Sure?", "Yes.", "Thanks")]
CALL = {"name": "add", "arguments": {"a": 1}}
OPENAI_CALL = {"name": "add", "arguments": '{"a": 1}'}


def answered(**fields):
    """GOOD, with other fields in its answer."""
    question, answer = GOOD["messages"]
    return {"messages": [question, answer | fields]}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_tokenizer(Path("model"))
    # Each new process would import transformers, which takes seconds.
    monkeypatch.setattr(data_set, "ProcessPoolExecutor", lambda *_: ThreadPoolExecutor(1))


def everstep(line):
    return CliRunner().invoke(app, line.split())


def build(records, options="", out="chat", file="chat.jsonl"):
    if records is not None:
        write_lines(Path(file), records)
    return everstep(f"data build {file} --out {out} --tokenizer hf:model {options}")


def stored(prefix="chat"):
    """The ids and the marks of each conversation."""
    tokens = open_tokens(prefix)
    return [
        tuple(each.read(number, 0, length).tolist() for each in (tokens, open_marks(tokens)))
        for number, length in enumerate(tokens.lengths.tolist())
    ]


@pytest.mark.parametrize("template", [TEMPLATE, MARKING])
def test_ids_and_marks_are_those_of_transformers(template):
    write_tokenizer(Path("model"), template)
    assert "2 conversations, 104 tokens, 13 of them marked" in build(RECORDS).stdout
    theirs = transformers.AutoTokenizer.from_pretrained("model").apply_chat_template(
        [each["messages"] for each in RECORDS],
        chat_template=MARKING,
        return_assistant_tokens_mask=True,
    )
    assert stored() == list(zip(theirs["input_ids"], theirs["assistant_masks"], strict=True))
    assert everstep("data inspect chat").stdout.splitlines()[-3:] == [
        rf"no loss: '{START}user\n1+1?{END}\n{START}assistant\n'",
        f"loss:    '2{END}'",
        r"no loss: '\n'",
    ]


def test_a_script_reads_the_marks_with_megatrons_reader():
    from megatron.core.datasets.indexed_dataset import IndexedDataset

    build(RECORDS)
    tokens, marks = IndexedDataset("chat"), IndexedDataset("chat.marks")
    assert [(tokens[n].tolist(), marks[n].tolist()) for n in range(len(tokens))] == stored()


def test_other_formats_give_the_same():
    import pyarrow.parquet

    build(RECORDS)
    Path("a.json").write_text(json.dumps(RECORDS, indent=1))
    Path("a.jsonl.gz").write_bytes(gzip.compress(Path("chat.jsonl").read_bytes()))
    pyarrow.parquet.write_table(pyarrow.Table.from_pylist(RECORDS), "a.parquet")
    write_lines(Path("a.jsonl"), [{"turns": each["messages"], "text": "x"} for each in RECORDS])
    for number, file in enumerate(("a.json", "a.jsonl.gz", "a.parquet", "a.jsonl")):
        build(None, "--key turns" * (file == "a.jsonl"), f"set{number}", file)
        assert stored(f"set{number}") == stored()


def of_transformers(messages, template=MARKING):
    found = transformers.AutoTokenizer.from_pretrained("model").apply_chat_template(
        messages, chat_template=template, return_assistant_tokens_mask=True
    )
    return found["input_ids"], found["assistant_masks"]


@pytest.mark.parametrize(
    "record",
    [
        answered(role="Assistant "),
        conversation([{"type": "text", "text": text} for text in ("1+", "1?")], ["2"]),
        {"conversations": [{"from": "human", "value": "1+1?"}, {"from": "GPT", "value": "2"}]},
        {"Prompt": "1+1?", "Completion": "2"},
        {"prompt": GOOD["messages"][:1], "completion": GOOD["messages"][1:]},
    ],
)
def test_every_record_format_gives_the_tokens_of_transformers(record):
    build([record, GOOD, record | {"system": "Add."}])
    instructed = [{"role": "system", "content": "Add."}, *GOOD["messages"]]
    assert stored() == [of_transformers(GOOD["messages"])] * 2 + [of_transformers(instructed)]


def test_a_syntax_error_in_a_json_array_is_named_with_its_line():
    Path("a.json").write_text(f"[\n{json.dumps(GOOD)}\n{json.dumps(GOOD)}]")
    assert "line 3, column 1" in build(None, file="a.json").stderr


def test_parquet_has_prompts_and_completions_too():
    import pyarrow.parquet

    table = pyarrow.table({"prompt": ["1+1?"], "completion": ["2"]})
    pyarrow.parquet.write_table(table, "a.parquet")
    build(None, file="a.parquet")
    assert stored() == [of_transformers(GOOD["messages"])]


@pytest.mark.parametrize("template", [TEMPLATE, MARKING])
def test_answers_of_weight_0_or_in_a_prompt_have_no_loss(template):
    write_tokenizer(Path("model"), template)
    plain = GOOD["messages"] * 2
    weighted = answered(weight=0)["messages"] + answered(weight=1)["messages"]
    build([{"messages": weighted}, {"prompt": plain[:3], "completion": plain[3:]}])
    only_last = MARKING.replace("m.role == 'assistant'", "loop.last")
    assert stored() == [of_transformers(plain, only_last)] * 2
    write_tokenizer(Path("model"), only_last)
    assert "generation block for each of the 2 answers" in build(None, out="other").stderr


@pytest.mark.parametrize("arguments", ["{{ a | tojson }}", "{{ a }}", "{{ '' + a }}"])
def test_tool_arguments_are_rendered_as_json_once(arguments):
    Path("tools.jinja").write_text(
        "Q{% for m in messages if m.tool_calls %}{% set a = m.tool_calls[0].function.arguments %}"
        "{% generation %}" + arguments + "{% endgeneration %}{% endfor %}"
    )
    calls = [{"function": OPENAI_CALL}]
    records = [
        answered(content=None, tool_calls=calls),
        answered(role="function_call", content=json.dumps(OPENAI_CALL)),
        answered(content=None, tool_calls=calls * 2),
    ]
    assert "Skipped 1 broken" in build(records, "--chat-template tools.jinja --skip-broken").stdout
    expected = 'Q{% generation %}{"a": 1}{% endgeneration %}'
    assert stored() == [of_transformers(GOOD["messages"], expected)] * 2


def test_the_template_gets_tools_and_their_calls():
    Path("tools.jinja").write_text(
        "{{ tools | tojson }}{% for m in messages %}{% if m.tool_calls %}{% generation %}"
        "{{ m.tool_calls | tojson }}{% endgeneration %}{% endif %}{% endfor %}"
    )
    call = {"role": "assistant", "content": None, "tool_calls": [{"x": 0.5}]}
    record = {"messages": [GOOD["messages"][0], call], "tools": [{"name": "f"}]}
    Path("a.json").write_text(json.dumps([record]))
    build(None, "--chat-template tools.jinja", file="a.json")
    assert everstep("data inspect chat").stdout.splitlines()[-2:] == [
        """no loss: '[{"name": "f"}]'""",
        """loss:    '[{"x": 0.5}]'""",
    ]


@pytest.mark.parametrize(
    ("record", "said"),
    [
        (conversation("Anybody?"), "has no answer"),
        (conversation("Anybody?", " "), "has no answer"),
        ({"messages": []}, "has no answer"),
        ({"messages": [{"speaker": "human", "value": "Hi"}]}, "message 1 needs a 'role'"),
        (conversation("1+1?", 2), "message 2 must be a string or a list of text parts, but is 2"),
        (answered(content=[{"type": "image_url"}]), "part 1 of the 'content' of message 2"),
        (answered(role="asistant"), "message 2 has the unknown role 'asistant'"),
        (answered(weight=0.5), "must be 0 or 1, but is 0.5"),
        (answered(weight=0), "every answer has a 'weight' of 0"),
        (answered(content=None, tool_calls=[CALL]), "ignores a tool call of message 2"),
        (answered(function_call=CALL), "ignores a tool call of message 2"),
        ({"prompt": "Hi"}, "no 'prompt' with a 'completion'"),
        ({"messages": "Hi"}, "'messages' (--key) must be a list of messages, but is 'Hi'"),
        ({"txet": "Hi"}, "the record has no key 'messages'"),
        (conversation("Hi", "\ud800"), "the chat template fails on this conversation"),
    ],
)
@pytest.mark.parametrize("line", [1, 3])
def test_a_bad_conversation_is_named_or_left_out(record, said, line):
    records = [GOOD, GOOD]
    records.insert(line - 1, record)
    refused = build(records)
    assert refused.exit_code == 2
    assert all(each in refused.stderr for each in (f"line {line},", said, "--skip-broken"))
    assert "Skipped 1 broken line." in build(records, "--skip-broken").stdout
    assert len(stored()) == 2


@pytest.mark.parametrize(
    ("template", "said"),
    [
        (TEMPLATE.replace("m.content", "(m.content if loop.last else '')"), "does not continue"),
        (TEMPLATE + "{% if not add_generation_prompt %}.{% endif %}", "renders message 2 differ"),
        (MARKING.replace("'assistant'", "'model'"), "it marks no token"),
    ],
)
def test_a_template_that_cannot_mark_answers_is_refused(template, said):
    write_tokenizer(Path("model"), template)
    refused = build(RECORDS[1:], "--skip-broken")
    assert refused.exit_code == 2
    assert all(each in refused.stderr for each in ("line 1,", said, "--chat-template FILE"))
    Path("own.jinja").write_text(MARKING)
    assert build(RECORDS, "--chat-template own.jinja").exit_code == 0
    assert read_record("chat").chat_template == MARKING


def test_what_chat_data_need_is_named():
    assert "tokenizer byte has no chat template" in build(RECORDS, "--tokenizer byte").stderr
    assert "needs --seq-length" in build(RECORDS, "--too-long cut").stderr
    assert "apply only to conversations" in build([{"text": "a"}], "--seq-length 8").stderr
    assert "No conversation is left" in build([conversation("Hi")], "--skip-broken").stderr
    assert "none.jinja cannot be read" in build(RECORDS, "--chat-template none.jinja").stderr
    write_tokenizer(Path("model"), "{% for %}")
    assert "chat template has a syntax error in line 1" in build(RECORDS, "--skip-broken").stderr
    write_tokenizer(Path("model"), None)
    assert "hf:model has no chat template" in build(RECORDS).stderr


def test_long_conversations_are_refused_or_counted():
    records = [GOOD, conversation("1+1?", "2" * 11), conversation("?" * 30, "2")]
    refused = build(records, "--seq-length 25 --skip-broken")
    assert "line 2, column 1: the conversation has 36 tokens" in refused.stderr
    dropped = build(records, "--seq-length 25 --too-long drop", "dropped")
    assert "2 conversations were too long, and were dropped" in dropped.stdout
    cut = build(records, "--seq-length 25 --too-long cut", "cut")
    assert "1 conversations were cut, by 10 tokens in total. 1 were dropped" in cut.stdout
    build(records)
    whole, (ids, marks), _ = stored()
    assert (stored("dropped"), stored("cut")) == ([whole], [whole, (ids[:26], marks[:26])])


def test_an_interrupted_build_resumes_and_damaged_marks_are_found(monkeypatch):
    build(RECORDS * 9, out="calm")
    monkeypatch.setattr(part, "PART_BYTES", 500)
    with monkeypatch.context() as patched:
        patched.setattr(data_set, "write_index", Mock(side_effect=OSError("the disk is full")))
        assert build(None).exit_code == 2
    marks = Path("chat.parts/000001.marks")
    marks.write_bytes(bytes(marks.stat().st_size))
    assert build(None).exit_code == 0
    for suffix in data_set.SUFFIXES:
        assert Path(f"chat{suffix}").read_bytes() == Path(f"calm{suffix}").read_bytes()


def test_tokenizers_are_compared_by_their_tokens():
    Path("copy.json").write_text(json.dumps(json.loads(Path("model/tokenizer.json").read_text())))
    other = write_tokenizer(Path("other"), special=(END, START))
    own, copy, swapped = (
        open_tokenizer(name).vocabulary_digest() for name in ("hf:model", "hf:copy.json", other)
    )
    assert own == copy != swapped
