"""Converts OpenAI, ShareGPT and prompt-completion records to the messages of a chat template.

A record may also have `tools` and a `system` prompt, which is used unless it has a system message.
Roles may be in any letter case, and a list of text parts is joined without a separator. To keep an
answer as context without training on it, give it `"weight": 0`. A `prompt` may be a list of
messages too, and its answers then get no loss.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from contextlib import suppress
from typing import Any, Final

from everstep.elastic.config.limits import MAX_RECORD_NESTING, parse_json

MESSAGES: Final = "messages"
LIST_KEYS: Final = (MESSAGES, "conversations", "conversation")
RECORD_KEYS: Final = (*LIST_KEYS, "prompt", "completion", "system", "tools")
MESSAGE_KEYS: Final = ("role", "content", "from", "value", "weight", "tool_calls", "function_call")
ROLES: Final = ("system", "developer", "user", "assistant", "tool", "function", "ipython")
ALIASES: Final = {
    "human": "user",
    **dict.fromkeys(("gpt", "chatgpt", "bing", "bard", "model", "bot", "ai"), "assistant"),
}
TEXT_PARTS: Final = ("text", "input_text", "output_text")

Message = dict[str, Any]


class InvalidChat(Exception):
    """Raised with the reason why a record is not a usable conversation."""


def chat_of(record: dict[str, Any], key: str) -> tuple[list[Any], Any, Any]:
    """Return a record's unvalidated messages, tools and system prompt. Raises InvalidChat.

    The key MESSAGES stands for any of the usual formats.
    """
    fields = _fields(record, RECORD_KEYS)
    tools = fields.get("tools")
    system = fields.get("system")
    if key == MESSAGES:
        key = next((name for name in LIST_KEYS if name in fields), key)
        if key not in fields and "prompt" in fields and "completion" in fields:
            # Earlier answers in a prompt are only context.
            prompt = [
                turn | {"weight": 0} if isinstance(turn, dict) else turn
                for turn in _turns(fields["prompt"], "user")
            ]
            return prompt + _turns(fields["completion"], "assistant"), tools, system
    if key not in fields and key not in record:
        others = (
            ", no 'conversations', and no 'prompt' with a 'completion'" if key == MESSAGES else ""
        )
        raise InvalidChat(f"the record has no key {key!r} (--key){others}, only {[*fields]!s:.200}")
    turns = fields.get(key, record.get(key))
    if not isinstance(turns, list) or not (key in LIST_KEYS or dict in map(type, turns)):
        raise InvalidChat(f"{key!r} (--key) must be a list of messages, but is {turns!r:.80}")
    return turns, tools, system


def messages_of(turns: list[Any], system: object, template: str) -> list[Message]:
    """Return messages with a standard role, a text and a weight of 0 or 1. Raises InvalidChat."""
    messages = [_message(turn, number, template) for number, turn in enumerate(turns, start=1)]
    roles = [message["role"] for message in messages]
    answers = [
        message
        for message in messages[1:]
        if message["role"] == "assistant"
        and (message.get("tool_calls") or message["content"].strip())
    ]
    if not answers:
        raise InvalidChat(
            "the conversation has no answer, that is, no non-empty 'assistant' message "
            f"after the first message (its roles are {roles!s:.200})"
        )
    if not any(answer["weight"] for answer in answers):
        raise InvalidChat("every answer has a 'weight' of 0 or is part of the 'prompt'")
    if system and "system" not in roles:
        messages.insert(0, {"role": "system", "content": _text(system, "'system'"), "weight": 0})
    return messages


def decoded(value: Any, name: str) -> Any:
    """Parse a value if it is a string of JSON, as tools often are. Raises InvalidChat."""
    try:
        return parse_json(value, MAX_RECORD_NESTING) if value and isinstance(value, str) else value
    except ValueError as error:
        raise InvalidChat(f"{name} must be JSON, but is {value!r:.80} ({error})") from None


def with_parsed_arguments(call: Any) -> Any:
    """Return a tool call with its arguments as an object, where OpenAI has a string of JSON."""
    with suppress(InvalidChat, KeyError, TypeError):
        if "function" in call:
            return call | {"function": with_parsed_arguments(call["function"])}
        return call | {"arguments": decoded(call["arguments"], "'arguments'")}
    return call


def _fields(record: dict[str, Any], known: Collection[str]) -> dict[str, Any]:
    """Return the fields that are not null, with the `known` keys in lower case."""
    return {
        name if (name := key.strip().lower()) in known and name not in record else key: value
        for key, value in record.items()
        if value is not None
    }


def _turns(value: object, role: str) -> list[Any]:
    if isinstance(value, list) and not all(map(_is_text_part, value)):
        return value
    return [{"role": role, "content": value}]


def _message(turn: object, number: int, template: str) -> Message:
    message = _fields(turn, MESSAGE_KEYS) if isinstance(turn, dict) else {}
    role = message.get("role", message.get("from"))
    content = message.get("content", message.get("value"))
    if not isinstance(role, str):
        raise InvalidChat(
            f"message {number} needs a 'role' and a 'content', or a 'from' and a 'value', but is "
            f"{turn!r:.80}"
        )
    calls = decoded(message.pop("tool_calls", None), f"the 'tool_calls' of message {number}")
    functions = message.get("function_call")
    if role.strip().lower() == "function_call":
        functions = content
        content = None
        role = "assistant"
    if functions and not calls:
        functions = decoded(functions, f"the function call of message {number}")
        calls = [{"type": "function", "function": function} for function in _listed(functions)]
    if calls:
        message["tool_calls"] = _listed(calls)
        content = content or ""
    if (weight := message.get("weight", 1)) not in (0, 1, "0", "1"):
        raise InvalidChat(f"the 'weight' of message {number} must be 0 or 1, but is {weight!r:.80}")
    return message | {
        "role": _role(role, number, template),
        "content": _text(content, f"the 'content' of message {number}"),
        "weight": int(weight),
    }


def _listed(value: object) -> list[Any]:
    return value if isinstance(value, list) else [value]


def _role(written: str, number: int, template: str) -> str:
    role = written.strip().lower()
    if role in ROLES or role in ALIASES:
        return ALIASES.get(role, role)
    for name in (written, role):
        if role and re.search(f"['\"]{re.escape(name)}['\"]", template):
            return name
    if role in ("observation", "function_response"):
        return "tool"
    # Most templates print any role, so a misspelled 'assistant' would silently get no loss.
    raise InvalidChat(
        f"message {number} has the unknown role {written!r:.80}. Use 'system', 'user', "
        "'assistant', 'tool', or a role that the chat template names in quotes"
    )


def _text(content: object, name: str) -> str:
    if isinstance(content, str):
        return content
    if not isinstance(content, list):
        raise InvalidChat(
            f"{name} must be a string or a list of text parts, but is {content!r:.80}"
        )
    for number, part in enumerate(content, start=1):
        if not _is_text_part(part):
            raise InvalidChat(f"part {number} of {name} must be text, but is {part!r:.80}")
    return "".join(part if isinstance(part, str) else part["text"] for part in content)


def _is_text_part(part: object) -> bool:
    if isinstance(part, dict) and part.get("type", "text") in TEXT_PARTS:
        return isinstance(part.get("text"), str)
    return isinstance(part, str)
