"""The samples of a step are a function of (seed, step), and bad data are refused by name."""

from __future__ import annotations

from collections import Counter
from pathlib import Path
from typing import Any

import msgspec
import pytest
from data_sets import numbered, write_set

from everstep.trainer.config.run import RunConfig
from everstep.trainer.data.errors import DataError
from everstep.trainer.data.record import SetRecord
from everstep.trainer.own_loop.data.read_ahead import DataThread, ReadAhead
from everstep.trainer.own_loop.data.samples import (
    check_vocabulary,
    open_samples,
    open_validation,
    split_bounds,
)

BATCH, SEQ_LENGTH = 6, 4


def configured(data: dict[str, Any], vocabulary: int = 1000, **train: Any) -> RunConfig:
    return RunConfig.model_validate(
        {
            "model": {"num_layers": 1, "hidden_size": 8, "num_attention_heads": 2}
            | {"vocab_size": vocabulary},
            "data": data,
            "train": {"steps": 10, "global_batch_size": BATCH, "micro_batch_size": 1}
            | {"seq_length": SEQ_LENGTH}
            | train,
        }
    )


@pytest.fixture
def blend(tmp_path: Path) -> dict[str, Any]:
    small = write_set(tmp_path / "small", numbered([5, 9, 3, 8], first=0))
    large = write_set(tmp_path / "large", numbered([30, 2, 17, 41], first=500), "<i4")
    return {"blend": [{"path": small, "weight": 1}, {"path": large, "weight": 3}]}


def test_three_epochs_of_a_blend(blend: dict[str, Any]) -> None:
    samples = open_samples(configured(blend))
    per_epoch = {"small": 24 // SEQ_LENGTH, "large": 89 // SEQ_LENGTH}
    steps = 3 * 4 * per_epoch["large"] // 3 // BATCH
    seen: dict[str, list[tuple[int, ...]]] = {"small": [], "large": []}
    for step in range(steps):
        for place, tokens in samples.read(step, range(BATCH)).items():
            seen["small" if tokens[0] < 500 else "large"].append(tuple(tokens.tolist()))
            number = step * BATCH + place + 1
            assert abs(len(seen["small"]) - number / 4) <= 1
    for name, found in seen.items():
        size = per_epoch[name]
        assert len(found) >= 2 * size
        for start in range(0, len(found) - size + 1, size):
            assert max(Counter(found[start : start + size]).values()) == 1


def test_any_step_can_be_read_first_and_by_parts(blend: dict[str, Any]) -> None:
    config = configured(blend)
    whole = {step: open_samples(config).read(step, range(BATCH)) for step in (8, 3)}
    again = ReadAhead(open_samples(config), DataThread())
    again.expect([(3, (0, 1)), (8, (4, 5))])
    for step, indices in [(3, (0, 1)), (3, (2, 3)), (8, (4, 5))]:
        for index, tokens in again.read(step, indices).items():
            assert tokens.tolist() == whole[step][index].tolist()


def test_validation_samples_are_no_training_samples(tmp_path: Path) -> None:
    prefix = write_set(tmp_path / "set", numbered([10] * 20))
    data = {"kind": "megatron", "path": prefix, "split": "80,20,0"}
    config = configured(data, valid_every=2, valid_samples=5)
    training, validation = open_samples(config), open_validation(config)
    assert validation is not None
    trained = {
        int(t) for step in range(9) for s in training.read(step, range(BATCH)).values() for t in s
    }
    validated = {int(t) for s in validation.read(0, range(5)).values() for t in s}
    assert trained <= set(range(160))
    assert len(trained) > 150
    assert validated <= set(range(160, 200))


def test_splits_are_those_of_megatron() -> None:
    from megatron.core.datasets import blended_megatron_dataset_config as theirs

    for split in ("969,30,1", "99,1,0", "1", "0,1,0", "33.3,33.3,33.4", "949,50,1"):
        vector = theirs.parse_and_normalize_split(split)
        matrix = theirs.convert_split_vector_to_split_matrix(vector)
        for documents in (1, 7, 1000, 12_345_678):
            for ours, bounds in zip(split_bounds(split, documents), matrix, strict=True):
                begin, end = (round(bound * documents) for bound in bounds or (0.0, 0.0))
                found = (ours.start, ours.stop) if ours is not None else (0, 0)
                assert found == ((begin, end) if begin < end else (0, 0))


def test_tokens_beyond_the_vocabulary_are_refused(tmp_path: Path) -> None:
    prefix = write_set(tmp_path / "set", [[1, 2, 3, 4, 5, 6, 99]])
    config = configured({"kind": "megatron", "path": prefix}, vocabulary=99)
    message = r"set.bin has token 99, but model.vocab_size is 99"
    with pytest.raises(DataError, match=message):
        check_vocabulary(config.data, 99)
    record = SetRecord("byte", 120, None, 1, 7, 99)
    Path(f"{prefix}.json").write_bytes(msgspec.json.encode(record))
    with pytest.raises(DataError, match=r"built with byte, which has 120 token ids"):
        check_vocabulary(config.data, 119)
    check_vocabulary(config.data, 120)


def test_texts_can_validate_texts(tmp_path: Path) -> None:
    (tmp_path / "valid.txt").write_text("some words to be tested with")
    data = {"kind": "builtin_text", "valid": str(tmp_path / "valid.txt")}
    config = configured(data, valid_every=2, valid_samples=3)
    check_vocabulary(config.data, config.model.vocab_size)
    validation = open_validation(config)
    assert validation is not None
    assert [len(tokens) for tokens in validation.read(0, range(3)).values()] == [SEQ_LENGTH + 1] * 3


def test_a_split_without_validation_documents_is_refused(tmp_path: Path) -> None:
    prefix = write_set(tmp_path / "set", numbered([10, 10]))
    config = configured({"kind": "megatron", "path": prefix}, valid_every=2)
    with pytest.raises(DataError, match=r"leaves none of the 2 documents of .* for validation"):
        open_validation(config)


@pytest.mark.parametrize(
    ("data", "message"),
    [
        ({"kind": "megatron"}, "data.path: With data.kind megatron, set either"),
        ({"blend": [{"path": "a", "weight": 0}]}, "greater than 0"),
        (
            {"blend": [{"path": "a", "weight": 1}, {"path": "a", "weight": 2}]},
            "data.blend: A path is listed twice",
        ),
        (
            {"kind": "text", "path": "x", "blend": [{"path": "a", "weight": 1}]},
            "data.blend: The blend would be ignored",
        ),
        ({"kind": "megatron", "path": "x", "split": "0,0,0"}, "data.split"),
    ],
)
def test_settings_that_contradict_each_other_are_refused(
    data: dict[str, Any], message: str
) -> None:
    with pytest.raises(ValueError, match=message):
        configured(data)
