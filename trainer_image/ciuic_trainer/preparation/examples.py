"""Converts the columns of a raw record to text, a prompt and a completion, or a conversation.

A record has one of the standard layouts, or `training.data.columns` names its columns. No other name has a meaning:
a column called `solution` may hold the text to learn, or only the final result.
"""

import shlex
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from ciuic_api.training.spec import Columns, PromptFormat
from ciuic_trainer.errors import describe_trl_command

from .conversation import USER, Conversation, InvalidRecordError, decode_json, parse_conversation

LAYOUTS = (
    {"messages": "messages"},
    {"messages": "conversations"},
    {"messages": "conversation"},
    {"prompt": "prompt", "response": "completion"},
    {"prompt": "instruction", "response": "output"},
    {"text": "text"},  # This is last, because chat datasets often have a text that was rendered for another model.
)
"""The column for each required purpose in the standard layouts."""
REQUIRED_PURPOSES = {"text", "messages", "prompt", "response"}
OPTIONAL_COLUMNS = ("system", "history", "tools", "chat_template_kwargs")
REJECTED_COLUMNS = ("rejected", "rejected_response", "rejected_messages")
LABEL_COLUMNS = ("label", "kto_tag")
MEDIA_COLUMNS = ("image", "images", "videos", "audios")
MAX_LISTED_COLUMNS = 20
_REMEDY = "training.data.columns (--columns of `finetune`)"


class Text(NamedTuple):
    text: str
    is_record: bool = False
    """Whether the batch counts this text as a record. Otherwise it is part of a stream of tokens."""


class Completion(NamedTuple):
    prompt: str
    completion: str


Example = Text | Completion | Conversation


def is_record(example: Example) -> bool:
    return not isinstance(example, Text) or example.is_record


def parse_example(
    record: object,
    columns: Columns | None = None,
    prompt_format: PromptFormat = PromptFormat.CHAT,
    on_unused: Callable[[list[str]], object] = lambda names: None,
    *,
    is_fine_tuning_row: bool = False,
) -> Example:
    """Convert a decoded record, and pass the columns that have a value but no effect to `on_unused`.

    Raises InvalidRecordError.
    """
    if not isinstance(record, dict):
        raise InvalidRecordError(f"must be an object, not {type(record).__name__}")
    row = _Row(record, columns.to_json() if columns else {})
    if media := [name for name in MEDIA_COLUMNS if isinstance(record.get(name), list | dict) and record[name]]:
        raise InvalidRecordError(f"has {media[0]!r}, but only text is supported; remove the record")
    if not row.names.keys() & {"text", "messages", "response"}:
        _refuse_preference_pair(row)
    row.names = _match_layout(record, row.names)
    example: Example
    if "text" in row.names:
        if is_fine_tuning_row and len(row.values) > 1 and not (columns and columns.text):  # Another may be the answer.
            raise _request_columns(row.values)
        example = Text(row.take_string("text"), is_record=is_fine_tuning_row)
    else:
        _refuse_bad_answer(row)
        example = _build_dialog(row, prompt_format)
        _refuse_empty_question(example)
    on_unused([name for name, value in row.values.items() if name not in row.used and value not in ("", [], {})])
    return example


def format_columns(names: Sequence[str]) -> str:
    """Return a list of column names for a message, of bounded length."""
    listed = ", ".join(repr(name[:60]) for name in names[:MAX_LISTED_COLUMNS])
    if len(names) > MAX_LISTED_COLUMNS:
        listed += " and more"
    return listed


class _Row:
    """Reads the values of a record by their purpose, and remembers which columns were read."""

    def __init__(self, record: dict[str, Any], names: dict[str, str]) -> None:
        self.values = {name: value for name, value in record.items() if value is not None}
        self.names = names
        """The column for each purpose, such as `response`."""
        self.used: set[str] = set()

    def take(self, purpose: str) -> Any:
        """Return a value, or None if an optional column is absent."""
        name = self.names.get(purpose)
        if name is not None and name in self.values:
            self.used.add(name)
            return self.values[name]
        return None

    def take_string(self, purpose: str) -> str:
        value = self.take(purpose)
        if purpose == "response" and type(value) is int:  # JSON files hold the answers of arithmetic tasks as numbers.
            return str(value)
        if not isinstance(value, str | None):
            raise InvalidRecordError(f"has {type(value).__name__} in {self.names[purpose]!r}; it must be a string")
        return value or ""

    def take_list(self, purpose: str) -> list[Any]:
        """Return a list, which a table may hold as a JSON string."""
        values: list[Any] = decode_json(self.take(purpose) or [], repr(self.names.get(purpose)), list)
        return values


def _refuse_preference_pair(row: _Row) -> None:
    if rejected := [name for name in REJECTED_COLUMNS if row.values.get(name)]:
        raise InvalidRecordError(
            f"is preference data, because it has {rejected[0]!r}, but the trainer does only supervised training;"
            f" name the preferred answer as `response` or `messages` in {_REMEDY}, or {describe_trl_command('dpo')}"
        )


def _refuse_bad_answer(row: _Row) -> None:
    for name in sorted((row.values.keys() & LABEL_COLUMNS) - set(row.names.values())):
        if str(row.values[name]).lower() == "false" or (name == "kto_tag" and row.values[name] in (0, "0")):
            raise InvalidRecordError(
                f"is preference data, because {name!r} marks its answer as bad, but the trainer would learn that"
                f" answer; remove such records, or {describe_trl_command('kto')}"
            )


def _refuse_empty_question(dialog: Completion | Conversation) -> None:
    if isinstance(dialog, Completion):
        questions = {"prompt": dialog.prompt}
    else:
        asked = (message for message in dialog.messages if message.role == USER)
        questions = {f"question in message {message.number}": message.content for message in asked}
    for place, question in questions.items():
        if not question.strip():
            raise InvalidRecordError(
                f"has an empty {place}, which would teach the model to answer when nothing is asked; write it, join"
                " the answer with the one that it continues, or remove the record"
            )


def _match_layout(record: dict[str, Any], declared: dict[str, str]) -> dict[str, str]:
    """Return the column for each purpose. A standard layout supplies those that are not declared."""
    required = declared.keys() & REQUIRED_PURPOSES
    for purpose in sorted(required):
        if declared[purpose] not in record:
            raise InvalidRecordError(
                f"has no field {declared[purpose]!r}, only {format_columns(list(record))};"
                f" write the value, or correct the name in {_REMEDY}"
            )
    nulls = []
    for layout in LAYOUTS:
        names = layout | declared
        columns = [names[purpose] for purpose in layout]
        if required <= layout.keys() and record.keys() >= set(columns):
            nulls = [name for name in columns if record[name] is None]
            if not nulls:
                return names
    if nulls:
        raise InvalidRecordError(f"has null in {format_columns(nulls)}; write the value or remove the record")
    raise _request_columns(record)


def _request_columns(record: dict[str, Any]) -> InvalidRecordError:
    """List the columns of a record without a standard layout, and suggest a declaration."""
    for name, value in record.items():
        if isinstance(value, list) and value and isinstance(value[0], dict) and _has_standard_layout(value[0]):
            return InvalidRecordError(
                f"has its records in a list under {name!r:.60}; make that list the whole file, or write one record on"
                " each line"
            )
    strings = [name[:60] for name, value in record.items() if isinstance(value, str)]
    prompt, response = strings if len(strings) == 2 else ("COLUMN", "COLUMN")
    option = shlex.quote(f"prompt={prompt},response={response}")
    field = f"prompt: {prompt!r}, response: {response!r}" if len(strings) == 2 else "prompt: COLUMN, response: COLUMN"
    return InvalidRecordError(
        f"has the columns [{format_columns(list(record))}], which are not a standard layout; say what to learn with"
        f" `--columns {option}` of `finetune`, or in a job file with `columns: {{{field}}}` in training.data. Check the"
        " names, and add `reasoning` if there is such a column. For whole texts, name only `text`, and for"
        " conversations `messages`"
    )


def _has_standard_layout(record: dict[str, Any]) -> bool:
    return any(record.keys() >= set(layout.values()) for layout in LAYOUTS)


def _build_dialog(row: _Row, prompt_format: PromptFormat) -> Completion | Conversation:
    names = row.names
    first_trained = 0
    for name in OPTIONAL_COLUMNS:
        if row.values.get(name) and name not in names.values():
            names.setdefault(name, name)
    if "messages" in names:
        messages = [message for turn in row.take_list("messages") for message in _expand_turn(turn)]
    else:
        if names["prompt"] == "instruction":
            names.setdefault("query", "input")
        if _is_plain_pair(row, prompt_format):
            return Completion(_take_question(row), row.take_string("response"))
        messages = _take_history(row)
        if isinstance(prompt := row.take("prompt"), list):  # TRL does not train on the answers in such a prompt.
            messages += prompt
            first_trained = len(messages)
        else:
            messages.append({"role": "user", "content": _take_question(row)})
        messages += _take_answer(row, messages)
    if messages and isinstance(messages[-1], dict) and (reasoning := row.take_string("reasoning")):
        messages[-1] = messages[-1] | {"reasoning_content": reasoning}
    options = {purpose: row.take(purpose) for purpose in ("system", "tools", "chat_template_kwargs")}
    return parse_conversation({name: value for name, value in options.items() if value}, messages, first_trained)


def _is_plain_pair(row: _Row, prompt_format: PromptFormat) -> bool:
    """Return whether the record is two strings that `promptFormat` applies to.

    Alpaca records are always conversations.
    """
    prompt = row.names["prompt"]
    response = row.names["response"]
    if not isinstance(row.values.get(prompt), str) or (prompt, response) == ("instruction", "output"):
        return False
    has_context = bool(row.names.keys() & {"reasoning", *OPTIONAL_COLUMNS})
    return prompt_format is PromptFormat.PLAIN or (response == "completion" and not has_context)


def _expand_turn(turn: Any) -> list[Any]:
    """Split the pairs of a question and its answer that ms-swift and XTuner write into messages."""
    if not isinstance(turn, dict) or not turn.keys().isdisjoint({"role", "content", "from", "value"}):
        return [turn]
    for question, answer in (("human", "assistant"), ("input", "output")):
        if question in turn and answer in turn and (turn[question] or question == "human"):
            system = [{"role": "system", "content": turn["system"]}] if turn.get("system") else []
            asked, answered = _build_turn(turn[question], turn[answer])
            others = {key: value for key, value in turn.items() if key not in ("system", question, answer)}
            return [*system, asked, others | answered]  # Another key, such as `train`, describes the answer.
    return [turn]


def _build_turn(question: object, answer: object) -> list[Any]:
    return [{"role": "user", "content": question}, {"role": "assistant", "content": answer}]


def _take_history(row: _Row) -> list[Any]:
    turns = row.take_list("history")
    if not all(isinstance(turn, list) and len(turn) == 2 for turn in turns):
        raise InvalidRecordError(
            f"has an invalid {row.names['history']!r}; write it as a list of [question, answer] pairs"
        )
    return [message for turn in turns for message in _build_turn(*turn)]


def _take_answer(row: _Row, prompt: list[Any]) -> list[Any]:
    """Return the messages that follow the prompt. Preference data often repeats the prompt before them."""
    response = row.take("response")
    if isinstance(response, list):
        if not all(isinstance(message, dict) for message in response):
            raise InvalidRecordError(
                f"has a list of values in {row.names['response']!r}; join them into one string, or write one record for"
                " each answer"
            )
        if response[: len(prompt)] == prompt:
            return response[len(prompt) :]
        return response
    if isinstance(response, dict) and response.keys() & {"role", "from"}:
        return [response]
    return [{"role": "assistant", "content": row.take_string("response")}]


def _take_question(row: _Row) -> str:
    return "\n".join(filter(None, (row.take_string("prompt"), row.take_string("query"))))
