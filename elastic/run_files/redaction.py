"""Keeps secrets out of a run's errors and files, and out of reports that users pass on.

An error is redacted where it leaves its process, since only that process knows the variables that
the script has loaded. The agent does so for what it reads from a worker's log or a command's
output. The journal, metrics and alerts thus never see the secret. Reports also hide the secrets in
the settings, which a run has to store.

Control characters go with the secrets, because the same texts reach terminals, mails and pagers.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import cache
from typing import Any, TypeVar, cast

from msgspec import Struct, structs

from everstep.health.error_causes import signs_in
from everstep.health.formatting import plain_text

Data = TypeVar("Data")
Message = TypeVar("Message", bound=Struct)
SECRET_NAME = re.compile(
    r"TOKEN(?!IZER)|SECRET|_PWD|CREDENTIAL|AUTH(?!OR)|COOKIE|WEBHOOK|_DSN|_PAT$|JWT"
    r"|AUTHORIZATION|SIGNATURE|^SIG$|CONNECTION_STRING|PASS(W|PHRASE|CODE)"
    # These must end a word, but need not begin one, as in SSHPASS, APIKEY and accessKeyId.
    r"|((?<!COM)(?<!BY)PASS|(?<!MON)(?<!TUR)KEY(S|ID|DATA)?)(?![A-Z])"
    r"|(?-i:([Pp]ass|[Kk]ey)[A-Z])",
    re.I,
)
OF_TRAINING = re.compile(
    r"TOKEN(S|IZ|_(DISPATCH|DROP|ID|INDEX|LEN))|TIKTOKEN"
    r"|(?<![A-Z])(PER|BOS|EO[DS]|PAD|IMAGE|FIM_[A-Z]+)_TOKEN"
    r"|(JSON|INPUT|LABEL|TEXT)_KEY|KEY_(VALUE|LAYER|PREFIX)",
    re.I,
)
"""The parts of a name that only look as if it had a secret."""
NAMED_VALUE = re.compile(
    r"""(?<![\w.-]) (?=
        (-[\w.-]+ | [\w.-]+(?=["']?[=:]))  # Only a flag is followed by a mere space.
        (?:["']?[=:]\ * | \ +)
        ("[^"]*" | '[^']*' | (?:(?:Bearer|Basic|Token)\ )?[^\s,;&}]+)
    )""",
    re.VERBOSE,
)
"""A name and its value within one argument, such as JSON, a URL or a shell's command line."""
SHORTEST_SECRET = 6
"""Shorter values are switches such as `1` or `false`, whose removal would garble the logs."""
USER_IN_URL = re.compile(r"(?<=://)[^/\s]+(?=@)")
PATH_OF_URL = re.compile(r"^https?://[^/]+(/\S+)")
IN_QUERY = re.compile(r"""(?<=[?&])([\w.-]+)=[^\s&"'<>),]+""")
BEARER = re.compile(r"(?<=Bearer )[\w.~+/=-]{16,}")
URL_AFTER_SCHEME = re.compile(r"(?<=://)\S+")
MAY_BE_TOKEN = re.compile(r"[^/$].{15,}")
USER_AND_PASSWORD = re.compile(r"[^/:]+:([^/$].*)")
PLAIN_WORDS = re.compile("[A-Za-z ]+")
OF_LIBRARIES = re.compile(
    "(CUDA|CUBLAS|CUDNN|NCCL|OFI_NCCL|FI|UCX|GLOO|NVSHMEM|NVTE|TRITON|OMP|MKL|TOKENIZERS"
    "|TORCH|PYTORCH|TORCHDYNAMO|TORCHINDUCTOR|KMP|GOMP|OPENBLAS|NUMEXPR|MALLOC|TF_CPP|LC)_"
    "|PYTHON(UNBUFFERED|WARNINGS|HASHSEED|FAULTHANDLER|DONTWRITEBYTECODE|IOENCODING|PATH)$"
    r"|(HF|HUGGINGFACE|TRANSFORMERS|XDG)_(\w+_)?(HOME|CACHE|OFFLINE|VERBOSITY|WARNINGS)$"
    "|HF_HUB_(EN|DIS)ABLE_|WANDB_(MODE|DIR|CACHE_DIR|PROJECT|ENTITY|SILENT|DISABLED|CONSOLE)$"
    "|(TF_ENABLE_ONEDNN_OPTS|TIKTOKEN_CACHE_DIR|TQDM_DISABLE|MPLBACKEND|TMPDIR|TZ|LANG)$"
)
"""The prefixes and names of the variables whose values may be stored."""
ERROR_FIELD = re.compile(r"error|traceback|detail|reason|problem|defect|why_\w+|relaunch")
"""The fields in which a worker's messages may quote an error."""
REDACTED = "[redacted]"


def is_harmless(name: str, value: str) -> bool:
    """Return whether an environment variable is known to hold no secret."""
    is_listed = OF_LIBRARIES.match(name) is not None
    return is_listed and not names_secret(name) and not has_secrets(value, ())


def secrets_of_variables(variables: Mapping[str, str | None]) -> set[str]:
    """Return the values of the secret variables, and the parts that errors may quote alone."""
    secrets = set()
    for name in filter(names_secret, variables):
        if value := variables.get(name):
            secrets |= {value, *PATH_OF_URL.findall(value), *secrets_of_command([value])}
    return secrets


def secrets_of_environment() -> set[str]:
    """Return the secrets in this process's variables."""
    return secrets_of_variables(os.environ)


def secrets_of_command(arguments: Sequence[str]) -> set[str]:
    """Return the values that a command line gives under the name of a secret."""
    return {
        value
        for name, value in _named_values(arguments)
        if names_secret(name) and not value.startswith("--")
    }


def secrets_of_config(config: Mapping[str, Any]) -> set[str]:
    """Return the secrets in any of a run's settings, which may be nested or have dotted names."""
    return {secret for name, value in config.items() for secret in _of_setting(str(name), value)}


def _of_setting(name: str, value: object) -> set[str]:
    if command := notify_command_in(name, value):
        return {command}
    if isinstance(value, Mapping):
        return secrets_of_config(value)
    if isinstance(value, list | tuple):
        secrets = secrets_of_command([it for it in value if isinstance(it, str)])
        return secrets.union(*(_of_setting(name, it) for it in value))
    if not isinstance(value, str):
        return set()
    # everstep's own settings of these names only say where a secret is.
    is_secret = names_secret(name) and name.rpartition(".")[2] not in ("key", "password_env")
    return {value} if is_secret else secrets_of_command([value])


def notify_command_in(name: object, section: object) -> str | None:
    """Return notify.command if this section has it. No rule can tell which part is the secret."""
    command = section.get("command") if name == "notify" and isinstance(section, Mapping) else None
    return command if isinstance(command, str) else None


def without_quotes_of(command: str, output: str) -> str:
    """Return a command's output without any URL, or any argument that may be a token or a login."""
    words = re.split(r"""[\s"'=;|&()]+""", command)
    arguments = [word for word in words if MAY_BE_TOKEN.fullmatch(word)]
    for login in filter(None, map(USER_AND_PASSWORD.fullmatch, words)):
        arguments += login[0], login[1]
    return without_secrets(URL_AFTER_SCHEME.sub(REDACTED, output), arguments)


def names_secret(name: str) -> bool:
    """Return whether a variable, a flag or a setting has the name of a secret."""
    return bool(SECRET_NAME.search(OF_TRAINING.sub("", name.replace("-", "_"))))


def _named_values(arguments: Sequence[str]) -> Iterator[tuple[str, str]]:
    flag = ""
    for word in map(str, arguments):
        yield flag, word
        if assignment := re.fullmatch(r"([\w.+-]+)=(.*)", word, re.S):
            yield assignment[1], assignment[2]
            flag = ""
        elif word.startswith("-"):
            flag = word
        yield from ((name, value.strip("\"'")) for name, value in NAMED_VALUE.findall(word))


def redacted(data: Data, others: Collection[str] = ()) -> Data:
    """Return `data` without the secrets of this process's variables and command, or `others`."""
    own = secrets_of_environment() | secrets_of_command(sys.argv)
    return without_secrets(data, own.union(others))


def with_redacted_errors(message: Message, others: Collection[str] = ()) -> Message:
    """Redact the errors in a message. The job acts on its other fields, so those must stay."""
    for name in _error_fields(message.__struct_fields__):
        if value := getattr(message, name):
            if isinstance(value, Struct):
                value = with_redacted_errors(value, others)
            else:
                value = redacted(value, others)
            message = structs.replace(message, **{name: value})
    return message


@cache
def _error_fields(names: tuple[str, ...]) -> tuple[str, ...]:
    return tuple(filter(ERROR_FIELD.fullmatch, names))


def without_secrets(data: Data, secrets: Collection[str]) -> Data:
    """Return a copy of `data` without `secrets`, the credentials of URLs and control characters."""
    # The end of a log may have only some lines of a private key.
    parts = (plain_text(line) for it in secrets for line in it.splitlines())
    lines = {line for line in parts if len(line) >= SHORTEST_SECRET}
    longest_first = sorted(lines, key=lambda line: (-len(line), line))
    return cast(Data, _with_texts(data, lambda text: _redacted_text(text, longest_first)))


def has_secrets(data: object, secrets: Collection[str]) -> bool:
    """Return whether `data` has any of `secrets`, or the credentials of a URL."""
    return bool(without_secrets(data, secrets) != _with_texts(data, plain_text))


def _with_texts(data: Any, change: Callable[[str], str]) -> Any:
    if isinstance(data, Struct):
        return structs.replace(data, **_with_texts(structs.asdict(data), change))
    if isinstance(data, dict):
        return {key: _with_texts(value, change) for key, value in data.items()}
    if type(data) in (list, tuple):
        return type(data)(_with_texts(item, change) for item in data)
    return change(data) if type(data) is str else data


def _redacted_text(text: str, secrets: list[str]) -> str:
    # This comes first, because a color may begin in the middle of a secret.
    text = plain_text(text)
    for secret in filter(text.__contains__, secrets):
        hidden = text.replace(secret, REDACTED)
        # With KEY_STORE=memory, "out of memory" must still be recognized.
        if not PLAIN_WORDS.fullmatch(secret) or signs_in(hidden) == signs_in(text):
            text = hidden
    text = IN_QUERY.sub(lambda it: f"{it[1]}={REDACTED}" if names_secret(it[1]) else it[0], text)
    text = BEARER.sub(REDACTED, text)
    return USER_IN_URL.sub(REDACTED, text)
