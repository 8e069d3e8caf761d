"""Converts the columns of a raw record to text, a prompt and a completion, or a conversation.

`training.data.columns` names the columns. Otherwise they are recognized by the names that TRL, LLaMA-Factory and
ms-swift use. Nothing is guessed: a record with two possible questions or answers is invalid.
"""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from ciuic_api.training.spec import Columns, PromptFormat

from .conversation import Conversation, InvalidRecordError, decode_json, parse_conversation

MESSAGE_COLUMNS = ("messages", "conversations")
QUESTION_COLUMNS = ("query", "prompt", "instruction", "question", "problem", "input")
ANSWER_COLUMNS = ("response", "output", "completion", "answer", "solution", "target", "targets")
OPTIONAL_COLUMNS = {
    "system": ("system", "system_prompt"),
    "history": ("history",),
    "reasoning": ("reasoning_content", "reasoning"),
    "tools": ("tools",),
    "chat_template_kwargs": ("chat_template_kwargs",),
}
REJECTED_COLUMNS = ("rejected", "rejected_response", "rejected_messages")
LABEL_COLUMNS = ("label", "kto_tag")
MEDIA_COLUMNS = ("image", "images", "videos", "audios")
MAX_LISTED_COLUMNS = 20
_REMEDY = "training.data.columns or --columns"


class Text(NamedTuple):
    text: str


class Completion(NamedTuple):
    prompt: str
    completion: str


Example = Text | Completion | Conversation


def parse_example(
    record: object,
    columns: Columns | None = None,
    prompt_format: PromptFormat = PromptFormat.CHAT,
    on_unused: Callable[[list[str]], object] = lambda names: None,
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
        _recognize_columns(row)
    example: Example
    if "text" in row.names:
        example = Text(row.take_string("text"))
    else:
        _refuse_bad_answer(row)
        example = _build_dialog(row, prompt_format)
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
        self._nulls = [name for name in record if name not in self.values]
        self.names = names
        """The column for each purpose, such as `response`."""
        self.used: set[str] = set()

    def find(self, candidates: Sequence[str]) -> list[str]:
        """Return the candidates that the record has, and that have no purpose yet."""
        return [name for name in candidates if name in self.values and name not in self.names.values()]

    def take(self, purpose: str) -> Any:
        """Return a value, or None if an optional column is absent."""
        name = self.names.get(purpose)
        if name is not None and name in self.values:
            self.used.add(name)
            return self.values[name]
        if purpose in ("text", "messages", "prompt", "response"):
            required = (name, *MESSAGE_COLUMNS, *QUESTION_COLUMNS, *ANSWER_COLUMNS)
            if nulls := [column for column in self._nulls if column in required]:
                raise InvalidRecordError(f"has null in {format_columns(nulls)}; write the value or remove the record")
            raise InvalidRecordError(
                f"has no field {name or purpose!r}, only {format_columns(list(self.values)) or 'null values'}; use"
                f" `messages`, or `prompt` and `completion`, or name the fields with {_REMEDY}"
            )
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
            f" use TRL for DPO, or name the preferred answer as `response` or `messages` in {_REMEDY}"
        )


def _refuse_bad_answer(row: _Row) -> None:
    for name in row.find(LABEL_COLUMNS):
        if str(row.values[name]).lower() == "false" or (name == "kto_tag" and row.values[name] in (0, "0")):
            raise InvalidRecordError(
                f"is preference data, because {name!r} marks its answer as bad, but the trainer would learn that"
                " answer; use TRL for KTO, or remove such records"
            )


def _recognize_columns(row: _Row) -> None:
    """Find the column with the messages, the answer or the text."""
    values = row.values
    names = row.names
    if "prompt" in names:
        names["response"] = _choose_column(row, ANSWER_COLUMNS, "response")
    # Chat datasets often have a `text` column too, which was rendered for another model.
    elif found := row.find(MESSAGE_COLUMNS):
        names["messages"] = found[0]
    elif "prompt" in values and "completion" in values:
        names |= {"prompt": "prompt", "response": "completion"}
    elif "instruction" in values and "output" in values:
        names |= {"prompt": "instruction", "response": "output"}
    elif "text" in values:
        purpose = "messages" if isinstance(values["text"], list) else "text"
        names[purpose] = "text"
    elif isinstance(values.get("conversation"), list):
        names["messages"] = "conversation"
    elif row.find(QUESTION_COLUMNS) and row.find(ANSWER_COLUMNS):
        names["response"] = _choose_column(row, ANSWER_COLUMNS, "response")
    else:
        names["text"] = "text"


def _choose_column(row: _Row, candidates: Sequence[str], purpose: str) -> str:
    found = row.find(candidates)
    if len(found) > 1:
        raise InvalidRecordError(f"has {format_columns(found)}, and each could be the {purpose}; name one in {_REMEDY}")
    return found[0] if found else purpose


def _build_dialog(row: _Row, prompt_format: PromptFormat) -> Completion | Conversation:
    names = row.names
    first_trained = 0
    has_named_reasoning = "reasoning" in names
    for purpose, candidates in OPTIONAL_COLUMNS.items():
        if found := [name for name in row.find(candidates) if row.values[name]]:
            names.setdefault(purpose, found[0])
    if "messages" in names:
        messages = [message for turn in row.take_list("messages") for message in _expand_turn(turn)]
    else:
        _recognize_question(row)
        if _is_plain_pair(row, prompt_format):
            return Completion(_take_question(row), row.take_string("response"))
        messages = _take_history(row)
        if isinstance(prompt := row.take("prompt"), list):  # TRL does not train on the answers in such a prompt.
            messages += prompt
            first_trained = len(messages)
        else:
            messages.append({"role": "user", "content": _take_question(row)})
        messages += _take_answer(row, messages)
    if "reasoning" in names and messages and isinstance(last := messages[-1], dict):
        # Datasets often repeat the reasoning of the answer in a column.
        is_repeated = last.get("reasoning_content") or "</think>" in str(last.get("content", last.get("value")))
        if (has_named_reasoning or not is_repeated) and (reasoning := row.take_string("reasoning")):
            messages[-1] = last | {"reasoning_content": reasoning}
    options = {purpose: row.take(purpose) for purpose in ("system", "tools", "chat_template_kwargs")}
    return parse_conversation({name: value for name, value in options.items() if value}, messages, first_trained)


def _recognize_question(row: _Row) -> None:
    """Find the column with the question, and the one with its second part."""
    names = row.names
    if "prompt" not in names:
        questions: Sequence[str] = QUESTION_COLUMNS
        if "instruction" in row.values:
            questions = QUESTION_COLUMNS[:-1]  # Then `input` is the second part of the question.
        if not row.find(questions) and isinstance(row.values.get(names["response"]), dict):
            questions = MESSAGE_COLUMNS  # LLaMA-Factory's preference data has the answer apart from the messages.
        names["prompt"] = _choose_column(row, questions, "prompt")
    if names["prompt"] == "instruction":
        names.setdefault("query", "input")


def _is_plain_pair(row: _Row, prompt_format: PromptFormat) -> bool:
    """Return whether the record is two strings that `promptFormat` applies to.

    Alpaca records are always conversations.
    """
    prompt = row.names["prompt"]
    response = row.names["response"]
    if not isinstance(row.values.get(prompt), str) or (prompt, response) == ("instruction", "output"):
        return False
    has_context = bool(row.names.keys() & OPTIONAL_COLUMNS.keys())
    return prompt_format is PromptFormat.PLAIN or (response == "completion" and not has_context)


def _expand_turn(turn: Any) -> list[Any]:
    """Split the `{"human": ..., "assistant": ...}` pairs of ms-swift into messages."""
    if isinstance(turn, dict) and turn.keys() == {"human", "assistant"}:
        return _build_turn(turn["human"], turn["assistant"])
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
        if response[: len(prompt)] == prompt:
            return response[len(prompt) :]
        return response
    if isinstance(response, dict) and response.keys() & {"role", "from"}:
        return [response]
    return [{"role": "assistant", "content": row.take_string("response")}]


def _take_question(row: _Row) -> str:
    return "\n".join(filter(None, (row.take_string("prompt"), row.take_string("query"))))
