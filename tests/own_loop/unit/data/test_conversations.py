"""A job packs whole conversations, each once in an epoch, and refuses those that do not fit."""

from pathlib import Path

import msgspec
import numpy as np
import pytest
from data_sets import numbered, write_set
from hypothesis import given
from hypothesis import strategies as st

from everstep.ntp.layout.ranges import Range
from everstep.trainer.config.run import RunConfig
from everstep.trainer.data.errors import DataError
from everstep.trainer.data.marks import open_marks
from everstep.trainer.data.record import SetRecord
from everstep.trainer.data.token_file import open_tokens
from everstep.trainer.own_loop.data.conversations import Conversations
from everstep.trainer.own_loop.data.identity import fingerprints
from everstep.trainer.own_loop.data.packing import Packing
from everstep.trainer.own_loop.data.sample import Packed
from everstep.trainer.own_loop.data.samples import has_conversations, open_samples, open_validation

LENGTHS = [2 + number * 7 % 11 for number in range(60)]


def write_chat(prefix, lengths=LENGTHS, first=0):
    """Conversations of numbered tokens, in which the second half is the answer."""
    write_set(f"{prefix}.marks", [[n >= each // 2 for n in range(each)] for each in lengths], "u1")
    return write_set(prefix, numbered(lengths, first))


def source(prefix, seq_length, key=1):
    file = open_tokens(prefix)
    return Conversations(file, open_marks(file), Range(0, len(file.lengths)), seq_length, key)


def conversations_in(sample):
    """The tokens of each conversation, without the padding."""
    bounds = np.flatnonzero(sample.positions == 0)[1:]
    parts = zip(np.split(sample.tokens, bounds), np.split(sample.learned, bounds), strict=True)
    return [tokens.tolist() for tokens, learned in parts if learned.any()]


def configured(data, **train):
    model = {"num_layers": 1, "hidden_size": 8, "num_attention_heads": 2, "vocab_size": 2000}
    sizes = {"steps": 100, "global_batch_size": 2, "micro_batch_size": 1, "seq_length": 16}
    return RunConfig.model_validate(
        {"model": model, "data": {"kind": "megatron"} | data, "train": sizes | train}
    )


@given(st.lists(st.integers(1, 20), min_size=1, max_size=60), st.integers(20, 50))
def test_the_packing_is_first_fit_decreasing(lengths, room):
    wanted = []
    for length in sorted(lengths, reverse=True):
        if (fitting := next((e for e in wanted if sum(e) + length <= room), None)) is None:
            wanted.append(fitting := [])
        fitting.append(length)
    lengths = np.array(sorted(lengths), np.int32)
    packing = Packing(lengths, room)
    found = [packing.items_of(number) for number in range(packing.samples)]
    assert [lengths[items].tolist() for items in found] == wanted
    assert sorted(item for items in found for item in items) == list(range(len(lengths)))


def test_an_epoch_has_each_conversation_once_with_its_marks(tmp_path):
    prefix = write_chat(tmp_path / "chat")
    chat, number, epochs = source(prefix, 16), 0, []
    for _ in range(3):
        epochs.append([])
        while len(epochs[-1]) < len(LENGTHS):
            sample, number = chat.sample(number), number + 1
            found = conversations_in(sample)
            marks = [n >= len(each) // 2 for each in found for n in range(len(each))]
            positions = [n for each in found for n in range(len(each))]
            assert sample.learned.tolist() == marks + [False] * (17 - len(marks))
            assert sample.positions.tolist() == [*positions, *range(17 - len(marks))]
            epochs[-1] += found
        assert sorted(epochs[-1]) == numbered(LENGTHS)
    assert epochs[0] != epochs[1] != epochs[2]
    assert source(prefix, 16).sample(number - 1).tobytes() == sample.tobytes()
    assert source(prefix, 16, key=2).sample(number - 1).tobytes() != sample.tobytes()


def test_the_padding_is_not_one_token(tmp_path):
    sample = source(write_chat(tmp_path / "chat", [10]), 29).sample(0)
    assert np.bincount(sample.tokens).tolist() == [3] * 10


@pytest.mark.parametrize("used", [(0, 0), (5, 3), (24, 1), (25, 0), (26, 20), (70, 2)])
def test_other_lengths_neither_repeat_nor_skip_a_conversation(tmp_path, used):
    chat, found = source(write_chat(tmp_path / "chat"), 16), []
    for count, length in zip(used, (40, 11), strict=True):
        found += [each for n in range(count) for each in conversations_in(chat.sample(n))]
        chat = chat.continued(count, length)
    found += [each for n in range(120) for each in conversations_in(chat.sample(n))]
    assert len(found) >= 3 * len(LENGTHS)
    for start in range(0, len(found) - len(LENGTHS), len(LENGTHS)):
        assert sorted(found[start : start + len(LENGTHS)]) == numbered(LENGTHS)


def test_conversations_are_split_and_blended_with_documents(tmp_path):
    chat = write_chat(tmp_path / "chat")
    plain = write_set(tmp_path / "plain", numbered([50] * 4, 1000))
    blend = [{"path": each, "weight": 1} for each in (chat, plain)]
    config = configured({"blend": blend, "split": "3,1"}, valid_every=1)
    assert has_conversations(config)
    assert not has_conversations(configured({"path": plain}))
    training, validation = open_samples(config), open_validation(config)
    for samples, part in ((training, slice(45)), (validation, slice(45, None))):
        read = samples.read(0, range(80)).values()
        packed = [each for each in read if isinstance(each, Packed)]
        assert len(packed) == 40
        found = {tuple(each) for sample in packed for each in conversations_in(sample)}
        assert found == set(map(tuple, numbered(LENGTHS)[part]))


def test_a_conversation_that_is_too_long_is_refused_with_its_stage(tmp_path):
    chat = write_chat(tmp_path / "chat", [5, 17, 9, 12])
    stages = [{"from_step": 3, "seq_length": 32}, {"from_step": 6, "seq_length": 10}]
    said = (
        r"2 of 4 conversations .* has 17 tokens .*--document 1\).* at least 16, .*--too-long drop"
    )
    with pytest.raises(DataError, match=f"stage 2: {said}"):
        open_samples(configured({"path": chat}, stages=stages))
    short = write_chat(tmp_path / "short", [5])
    config = configured({"path": short, "valid": chat}, stages=stages, valid_every=1)
    with pytest.raises(DataError, match=f"stage 2, validation: {said}"):
        open_validation(config, 10)


def test_the_marks_belong_to_the_data_set(tmp_path):
    chat = write_chat(tmp_path / "chat", [4, 4])
    config = configured({"path": chat})
    before, identity = open_samples(config).fingerprint, fingerprints(config, [chat])
    write_set(f"{chat}.marks", [[0, 1, 1, 1]] * 2, "u1")
    assert open_samples(config).fingerprint != before
    assert fingerprints(config, [chat]) != identity
    write_set(f"{chat}.marks", [[0, 1, 1], [0, 1, 1, 1, 1]], "u1")
    with pytest.raises(DataError, match="describe different conversations"):
        open_samples(config)
    Path(f"{chat}.marks.bin").unlink()
    Path(f"{chat}.marks.idx").unlink()
    record = SetRecord("hf:model", 8, None, 2, 8, 7, marked_tokens=4)
    Path(f"{chat}.json").write_bytes(msgspec.json.encode(record))
    with pytest.raises(DataError, match=r"is a chat data set, but .*chat.marks.bin does not exist"):
        open_samples(config)


@pytest.mark.parametrize(
    ("name", "vocabulary", "digest", "is_refused"),
    [
        ("hf:one", 900, "other", True),
        ("hf:copy", 901, "same", False),
        ("hf:older", 900, None, False),
        ("hf:older", 800, None, True),
    ],
)
def test_a_stage_with_another_tokenizer_is_refused(tmp_path, name, vocabulary, digest, is_refused):
    first, later = write_chat(tmp_path / "first"), write_chat(tmp_path / "later", first=7)
    for prefix, made in ((first, ("hf:one", 900, "same")), (later, (name, vocabulary, digest))):
        record = SetRecord(*made[:2], None, 1, 1, 1, made[2])
        Path(f"{prefix}.json").write_bytes(msgspec.json.encode(record))
    config = configured({"path": first}, stages=[{"from_step": 3, "path": later}])
    if is_refused:
        with pytest.raises(
            DataError, match=r"stage 1: .*later was built with a different tokenizer"
        ):
            open_samples(config)
        allowed = config.checkpoint.model_copy(update={"initial_may_differ": ("tokenizer",)})
        config = config.model_copy(update={"checkpoint": allowed})
    assert conversations_in(open_samples(config).read(3, [0])[0])
