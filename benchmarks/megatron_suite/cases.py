"""Reads the training cases of a Megatron-LM checkout, or of a directory of ``*.args`` files."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import yaml

Flags = dict[str, list[str]]
"""Each flag with its values."""

USUAL_SCRIPT, USUAL_RANKS = "pretrain_gpt.py", 8
_OF_DATA = re.compile(r"--((\w+-)?data-path|(vocab|merge)-file|tokenizer-(model|type)|mock-data)")
_VARIABLE = re.compile(r"\$\{?(\w+)(:-[^}]*)?\}?")


@dataclass(frozen=True, slots=True)
class Case:
    """One training command. `script` is relative to the checkout, and `ranks` is 0 if unknown."""

    name: str
    script: str
    ranks: int
    flags: Flags
    environment: dict[str, str] = field(default_factory=dict)

    @property
    def arguments(self) -> list[str]:
        """The script's command line."""
        return [word for flag, values in self.flags.items() for word in (flag, *values)]

    def with_mock_data(self, folder: Path) -> Case:
        """Return the case without data or tokenizer files, and with its other paths below
        `folder`."""

        def filled(variable: re.Match[str]) -> str:
            return "1" if variable[1] == "REPEAT" else str(folder / variable[1].lower())

        flags = {
            flag: [_VARIABLE.sub(filled, value) for value in values]
            for flag, values in self.flags.items()
            if not _OF_DATA.fullmatch(flag)
        }
        # Megatron refuses mock data for fill-in-the-middle. A dry run opens no data.
        flags |= (
            {"--data-path": [f"{folder}/data"]} if "--fim-data" in flags else {"--mock-data": []}
        )
        flags["--tokenizer-type"] = ["NullTokenizer"]
        return replace(self, flags={"--vocab-size": ["50257"]} | flags)


def suite_cases(checkout: Path) -> Iterator[Case]:
    """Yield the cases of the functional suite that train with a script of the checkout."""
    root, launched = checkout / "tests/functional_tests/test_cases", _launched(checkout)
    scripts = {name.partition("/")[0]: script for name, (script, _) in launched.items()}
    for file in sorted(root.rglob("model_config.yaml")):
        name, config = file.parent.relative_to(root).as_posix(), _read(file)
        family = name.partition("/")[0]
        if config.get("MODE") in ("inference", "rl") or family == "gpt-nemo":
            continue
        if given := config.get("MODEL_ARGS"):
            # Cases that no recipe names are run like their family, and release cases by hand.
            usual = USUAL_SCRIPT if family in ("gpt", "moe") else scripts.get(family, USUAL_SCRIPT)
            script, ranks = launched.get(name, (usual, USUAL_RANKS))
            yield Case(
                name,
                script,
                0 if "release" in name else ranks,
                {flag: _values(value) for flag, value in given.items()},
                {key: str(value) for key, value in (config.get("ENV_VARS") or {}).items()},
            )


def line_cases(folder: Path) -> Iterator[Case]:
    """Yield a case for each ``*.args`` file, whose comments may set ``script:`` and
    ``workers:``."""
    for file in sorted(folder.glob("*.args")):
        text, flags, values = file.read_text(), Flags(), list[str]()
        for word in shlex.split(text, comments=True):
            if word.startswith("--"):
                flags[word] = values = []
            else:
                values.append(word)
        about = dict(re.findall(r"^# (script|workers): (\S+)", text, re.MULTILINE))
        yield Case(
            file.stem, about.get("script", USUAL_SCRIPT), int(about.get("workers", 0)), flags
        )


def _launched(checkout: Path) -> dict[str, tuple[str, int]]:
    """Return the script and the number of ranks with which the suite's recipes run each case."""
    found = {}
    for file in sorted((checkout / "tests/test_utils/recipes").glob("*/*.yaml")):
        recipe = _read(file)
        spec = recipe.get("spec", {})
        script = re.search(
            r"TRAINING_SCRIPT_PATH=(?:\./)?(\S*train\S*\.py)", spec.get("script", "")
        )
        if script is not None and "train_rl" not in script[1]:
            ranks = spec.get("nodes", 1) * spec.get("gpus", USUAL_RANKS)
            for product in recipe.get("products") or ():
                for case in product.get("test_case", ()):
                    found[f"{spec['model']}/{case}"] = script[1], ranks
    return found


def _values(value: Any) -> list[str]:
    """Return the words that follow a flag: none for true, and one for each item of a list."""
    if isinstance(value, list):
        return [str(item) for item in value]
    text = " ".join(shlex.split(str(value)))
    if value is True or text == "true":
        return []
    if re.fullmatch(r"\[[^]]+\]|[\d ]+", text):
        return re.findall(r"[^][,\s]+", text)
    return [text]


def _read(file: Path) -> dict[str, Any]:
    return dict(yaml.load(file.read_text(), yaml.CSafeLoader))
