"""Tokenizes conversations, with a loss mask that selects the tokens of the assistant's answers.

transformers renders the chat template. A template with ``{% generation %}`` blocks marks the
answers itself. With any other template, an answer is the text that its message adds to the
generation prompt. That is only correct if later messages leave the earlier text unchanged, which is
checked for each answer.
"""

from __future__ import annotations

import re
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import msgspec
import numpy as np
import numpy.typing as npt

from everstep.elastic.config.limits import MAX_INDEX_BYTES, read_json, read_limited
from everstep.elastic.config.paths import located
from everstep.trainer.tools.data.builder.messages import (
    InvalidChat,
    Message,
    decoded,
    messages_of,
    with_parsed_arguments,
)
from everstep.trainer.tools.data.builder.readers import Broken, Conversation
from everstep.trainer.tools.data.builder.tokenizers import HuggingFace
from everstep.trainer.tools.data.errors import DataError
from everstep.trainer.tools.data.hub import optional_file

GENERATION: Final = re.compile(r"\{%[-+]?\s*generation\s*[-+]?%\}")
OTHER_TEMPLATE: Final = (
    "Use --chat-template FILE with a template that has {% generation %} and {% endgeneration %} "
    "around each answer and its end-of-turn token."
)

Marks = npt.NDArray[np.bool_]


class Template(msgspec.Struct, frozen=True):
    """A chat template, its variant for conversations with tools, and the special tokens of both."""

    text: str
    with_tools: str
    special_tokens: dict[str, str]


def read_template(tokenizer: str, file: str | None) -> Template:
    """Read the chat template in `file`, or else that of the tokenizer hf:NAME. Raises DataError."""
    name = tokenizer.removeprefix("hf:")
    settings = dict[str, Any]()
    try:
        for file_name in ("special_tokens_map.json", "tokenizer_config.json"):
            if found := optional_file(name, file_name):
                settings |= read_json(found, MAX_INDEX_BYTES)
        path: Path | None = located(file) if file else optional_file(name, "chat_template.jinja")
        own = read_limited(path).decode("utf-8-sig") if path else settings.get("chat_template")
        named = {entry["name"]: entry["template"] for entry in own} if isinstance(own, list) else {}
    except (OSError, ValueError, TypeError, KeyError) as error:
        raise DataError(
            f"The chat template of {file or tokenizer} cannot be read: {error}"
        ) from None
    if not isinstance(text := named.get("default", own), str):
        raise DataError(
            f"{tokenizer} has no chat template. Use the tokenizer of an instruction-tuned model, "
            "or give a template with --chat-template FILE."
        )
    tokens = {
        key: value.get("content") if isinstance(value, dict) else value
        for key, value in settings.items()
        if key.endswith("_token")
    }
    special = {key: value for key, value in tokens.items() if isinstance(value, str)}
    return Template(text, named.get("tool_use", text), special)


class Chat:
    """A conversation tokenizer that applies a chat template.

    Raises DataError if transformers is not installed.
    """

    def __init__(self, template: Template, tokenizer: HuggingFace) -> None:
        try:
            from transformers import PreTrainedTokenizerFast
        except ImportError as error:
            raise DataError(
                f"Chat data needs transformers ({error}). "
                "Run `python -m pip install 'everstep[chat]'`."
            ) from None
        self._template = template
        self._tokenizer: Any = PreTrainedTokenizerFast(tokenizer_object=tokenizer.backend)
        added = self._tokenizer.get_added_vocab()
        self._control_tokens = tuple(token for token in added if not token.isspace())

    def encode(self, conversation: Conversation) -> tuple[list[int], Marks] | Broken:
        """Return a conversation's token ids and loss mask, or `Broken` if it is invalid."""
        from jinja2 import TemplateSyntaxError

        try:
            ids, marks = self._encode(conversation)
        except InvalidChat as error:
            return conversation.broken(str(error))
        except _Unmarked as error:
            problem = f"the chat template cannot mark the answers, because {error}"
            return conversation.broken(problem, OTHER_TEMPLATE)
        except TemplateSyntaxError as error:
            raise DataError(
                f"The chat template has a syntax error in line {error.lineno}: {error.message} "
                "Correct the template, and give it with --chat-template FILE."
            ) from None
        except Exception as error:
            # A template is a program, which may raise anything.
            return conversation.broken(f"the chat template fails on this conversation: {error}")
        return ids, marks

    def _encode(self, conversation: Conversation) -> tuple[list[int], Marks]:
        tools = decoded(conversation.tools, "'tools'")
        text = self._template.with_tools if tools else self._template.text
        options: dict[str, Any] = {"tools": tools or None, "chat_template": text}
        options |= self._template.special_tokens
        messages = messages_of(conversation.messages, conversation.system, text)
        if any("tool_calls" in message for message in messages):
            messages = self._with_rendered_calls(messages, options)
        if GENERATION.search(text):
            found = self._tokenizer.apply_chat_template(
                messages, return_dict=True, return_assistant_tokens_mask=True, **options
            )
            marks = _weighted(np.array(found["assistant_masks"], np.bool_), messages)
        else:
            whole, answers = self._answers(messages, options)
            found = self._tokenizer(whole, add_special_tokens=False, return_offsets_mapping=True)
            starts, stops = np.array(found["offset_mapping"]).reshape(-1, 2).T
            marks = np.zeros(len(starts), np.bool_)
            for start, stop in answers:
                marks |= (starts < stop) & (stops > start)
        # Nothing predicts the first token.
        marks[:1] = False
        if not marks.any():
            raise _Unmarked("it marks no token of this conversation")
        return found["input_ids"], marks

    def _render(self, messages: list[Message], options: dict[str, Any]) -> str:
        text: str = self._tokenizer.apply_chat_template(messages, tokenize=False, **options)
        return text

    def _with_rendered_calls(
        self, messages: list[Message], options: dict[str, Any]
    ) -> list[Message]:
        """Return the messages in a form whose tool calls the template renders. Raises InvalidChat.

        Most templates expect the arguments as an object, and some expect OpenAI's form, which has
        a string of JSON and a content of null.
        """
        parsed = list(messages)
        openai = list(messages)
        for index, message in enumerate(messages):
            if calls := message.get("tool_calls"):
                parsed[index] = message | {"tool_calls": list(map(with_parsed_arguments, calls))}
                openai[index] = message | {"content": message["content"] or None}
        usable: list[list[Message]] = []
        errors: list[Exception] = []
        for form in (parsed, messages, openai):
            try:
                text = self._render(form, options)
                self._check_calls(form, text, options)
            except Exception as error:
                errors.append(error)
                continue
            # A template that expects a string prints an object in Python's syntax.
            if "{'" not in text:
                return form
            usable.append(form)
        if not usable:
            raise errors[0]
        return min(usable, key=lambda form: self._render(form, options).count("{'"))

    def _check_calls(self, messages: list[Message], text: str, options: dict[str, Any]) -> None:
        """Raise InvalidChat if `text` stays the same without some message's last tool call."""
        for index, message in enumerate(messages):
            if not (calls := message.get("tool_calls")):
                continue
            fewer = list(messages)
            is_ignored = False
            fewer[index] = message | {"tool_calls": calls[:-1], "function_call": None}
            # A template that fails without the call does read it.
            with suppress(Exception):
                is_ignored = self._render(fewer, options) == text
            if is_ignored:
                raise InvalidChat(
                    f"the chat template ignores a tool call of message {index + 1}. To train on "
                    "it, give --chat-template FILE with a template that renders all 'tool_calls'"
                )

    def _answers(
        self, messages: list[Message], options: dict[str, Any]
    ) -> tuple[str, list[tuple[int, int]]]:
        """Render a conversation, and return the text and the character ranges that have a loss."""

        def rendered(count: int, prompts: bool = False) -> str:
            return self._render(messages[:count], options | {"add_generation_prompt": prompts})

        whole = rendered(len(messages))
        answers = []
        for number, message in enumerate(messages[1:], start=2):
            if message["role"] != "assistant" or not message["weight"]:
                continue
            prompt = rendered(number - 1, prompts=True)
            answered = whole if number == len(messages) else rendered(number)
            if not answered.startswith(prompt) or answered == prompt:
                raise _Unmarked(f"message {number} does not continue its generation prompt")
            if not whole.startswith(answered):
                raise _Unmarked(
                    f"it renders message {number} differently when more messages follow"
                )
            # Generation ends with the end-of-turn token, so the line break after that has no loss.
            if answered.rstrip().endswith(self._control_tokens):
                answered = answered.rstrip()
            answers.append((len(prompt), len(answered)))
        return whole, answers


class _Unmarked(Exception):
    """Raised when a chat template does not reveal which tokens belong to the assistant's turns."""


def _weighted(marks: Marks, messages: list[Message]) -> Marks:
    """Remove the answers of weight 0 from the mask of a template's generation blocks."""
    weights = [message["weight"] for message in messages if message["role"] == "assistant"]
    if all(weights):
        return marks
    blocks = np.flatnonzero(np.diff(np.pad(marks, 1))).reshape(-1, 2).tolist()
    if len(blocks) != len(weights):
        raise _Unmarked(
            f"a 'weight' of 0 needs one separate generation block for each of the {len(weights)} "
            f"answers, and it has {len(blocks)}"
        )
    for (start, stop), weight in zip(blocks, weights, strict=True):
        marks[start:stop] = weight
    return marks
