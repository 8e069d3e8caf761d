"""Renders conversations with a model's chat template, and finds the text that the assistant generates.

transformers can only do the latter if the template has `{% generation %}` markers, which most published templates lack. Without
them, an assistant turn starts where the prompt for that turn ends, and it includes the tokens that end the turn.
"""

import copy
import json
import re
from collections.abc import Sequence
from contextlib import suppress
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from .examples import Conversation, InvalidRecordError, Message

Mask = npt.NDArray[np.bool_]

REASONING_END = "</think>"
_MARKER = re.compile(r"\{%-?\s*generation\s*-?%\}")
_PLACEHOLDER = "\ue000{}\ue001"
"""These private-use characters do not occur in templates, and whitespace trimming keeps them."""
_PROBE = _PLACEHOLDER.format("")
_PROBE_QUESTION = {"role": "user", "content": _PROBE}
_EMPTY_REASONING = re.compile(r"(<think>\s*)?</think>\s*\Z")
_USE_MARKERS = "set training.data.chatTemplate or --chat-template to a template with {% generation %} markers"


class _TurnEnd(NamedTuple):
    closing: str
    """The text that ends every answer."""
    trailer: str
    """The text that the template appends to a conversation although the model does not generate it."""
    stop_token: int | None


class ChatTemplate:
    def __init__(self, tokenizer: Any) -> None:
        """Use the chat template of a transformers tokenizer."""
        self._tokenizer = tokenizer

    def encode(self, conversation: Conversation) -> tuple[list[int], Mask]:
        """Return the token IDs and which of them count toward the loss. Raises InvalidRecordError."""
        try:
            return self._encode(conversation)
        except InvalidRecordError:
            # Most templates expect the arguments of a tool call as an object, but DeepSeek's expect a JSON string.
            messages = [_serialize_arguments(message) for message in conversation.messages]
            with suppress(InvalidRecordError):
                return self._encode(conversation._replace(messages=messages))
            raise

    @cached_property
    def answer_header(self) -> str:
        """Return the text between a question and the answer."""
        return _Renderer(self._tokenizer, {}).render([_PROBE_QUESTION], prompt=True).partition(_PROBE)[2]

    def find_stop_token(self) -> int | None:
        """Return the ID of the special token that ends an answer, or None if there is none."""
        try:
            return self._turn_end.stop_token
        except InvalidRecordError:  # The template may require a system message or tools.
            return None

    def _encode(self, conversation: Conversation) -> tuple[list[int], Mask]:
        renderer = _Renderer(self._tokenizer, conversation.options)
        template = self._tokenizer.get_chat_template(None, conversation.options.get("tools"))
        answers = [index for index, message in enumerate(conversation.messages) if message["role"] == "assistant"]
        if conversation.trained == answers and _MARKER.search(template):
            require_unicode(renderer.render(conversation.messages))
            encoded = renderer.apply(conversation.messages, return_dict=True, return_assistant_tokens_mask=True)
            return encoded["input_ids"], np.array(encoded["assistant_masks"], dtype=bool)
        messages = renderer.protect_reasoning(conversation.messages)
        text = require_unicode(renderer.render(messages))
        encoding = self._tokenizer.backend_tokenizer.encode(text, add_special_tokens=False)
        offsets = np.array(encoding.offsets).reshape(-1, 2)
        mask = np.zeros(len(offsets), dtype=bool)
        previous_end = 0
        for index in conversation.trained:
            start = _find_start(renderer, text, messages, index)
            end = self._find_end(renderer, text, messages, index, start)
            if not previous_end <= start < end:
                raise InvalidRecordError(f"has an answer in message {index + 1} that cannot be located; {_USE_MARKERS}")
            mask |= (offsets[:, 1] > start) & (offsets[:, 0] < end)
            previous_end = end
        return encoding.ids, mask

    def _find_end(self, renderer: "_Renderer", text: str, messages: list[Message], index: int, start: int) -> int:
        """Return the position in `text` after the answer in a message, or 0 if it cannot be found."""
        closing, trailer, _ = self._turn_end
        if not closing.strip():
            raise InvalidRecordError(
                f"cannot teach the model to stop, because the chat template does not end an assistant turn; {_USE_MARKERS}"
            )
        turn = text if index == len(messages) - 1 else renderer.render(messages[: index + 1])
        if text.startswith(turn := turn.removesuffix(trailer)):
            return len(turn)
        # The template renders the last turn differently from earlier ones.
        position = text.find(closing, start)
        return position + len(closing) if position >= 0 else 0

    @cached_property
    def _turn_end(self) -> _TurnEnd:
        question, renderer = {"role": "user", "content": "?"}, _Renderer(self._tokenizer, {})
        turn = [question, {"role": "assistant", "content": _PROBE}]
        last, middle = (renderer.render(messages).partition(_PROBE)[2] for messages in (turn, [*turn, question]))
        # Different special tokens can start with the same characters, so whole tokens are compared.
        first, second = (
            self._tokenizer.backend_tokenizer.encode(tail, add_special_tokens=False) for tail in (last, middle)
        )
        shared = first.ids[: count_common_prefix(first.ids, second.ids)]
        eos, added = self._tokenizer.eos_token_id, self._tokenizer.added_tokens_decoder
        stop = (
            eos if eos in shared else next((token for token in shared if token in added and added[token].special), None)
        )
        if stop is None:
            return _TurnEnd(last[: count_common_prefix(last, middle)], "", None)
        rest = last[first.offsets[shared.index(stop)][1] :].lstrip()
        return _TurnEnd(last.removesuffix(rest), "" if rest == self._tokenizer.eos_token else rest, stop)


class _Renderer:
    """Renders one conversation and parts of it."""

    def __init__(self, tokenizer: Any, options: dict[str, Any]) -> None:
        self._tokenizer = tokenizer
        self._options = options
        self._protected: dict[str, str] = {}

    def protect_reasoning(self, messages: list[Message]) -> list[Message]:
        """Replace each answer whose reasoning the template would remove with a placeholder, which `render` expands."""
        tags = {
            index: _PLACEHOLDER.format(index)
            for index, message in enumerate(messages)
            if message["role"] == "assistant" and REASONING_END in message["content"]
        }
        if not tags:
            return messages
        tagged, result = list(messages), list(messages)
        for index, tag in tags.items():
            tagged[index] = messages[index] | {
                "content": messages[index]["content"].replace(REASONING_END, tag + REASONING_END)
            }
        text = self.render(tagged)
        for index, tag in tags.items():
            if tag not in text:
                self._protected[tag] = messages[index]["content"]
                result[index] = messages[index] | {"content": tag}
        return result

    def render(self, messages: list[Message], *, prompt: bool = False) -> str:
        text: str = self.apply(messages, tokenize=False, add_generation_prompt=prompt)
        for placeholder, content in self._protected.items():
            before, found, after = text.partition(placeholder)
            if found:  # The template saw no reasoning, and may have added an empty block.
                text = _EMPTY_REASONING.sub("", before) + content + after
        return text

    def apply(self, messages: list[Message], **arguments: Any) -> Any:
        try:
            return self._tokenizer.apply_chat_template(messages, **self._options, **arguments)
        except Exception as error:  # A template can raise anything.
            raise InvalidRecordError(f"is rejected by the chat template: {error}") from error


def _find_start(renderer: _Renderer, text: str, messages: list[Message], index: int) -> int:
    """Return the position in `text` at which the answer in a message starts."""
    if index > 0 and text.startswith(prompt := renderer.render(messages[:index], prompt=True)):
        return len(prompt)
    # The prompt has text that the conversation lacks, such as an opening <think>. Find where the answer has an effect.
    probe = [*messages[:index], {"role": "assistant", "content": _PROBE}, *messages[index + 1 :]]
    return count_common_prefix(text, renderer.render(probe))


def _serialize_arguments(message: Message) -> Message:
    message = copy.deepcopy(message)
    calls = message.get("tool_calls")
    for call in calls if isinstance(calls, list) else ():
        match call:
            case {"function": {"arguments": dict(arguments)}}:
                call["function"]["arguments"] = json.dumps(arguments, ensure_ascii=False)
    return message


def require_unicode(text: str) -> str:
    """Return `text`, or raise InvalidRecordError if a JSON escape has put half of a surrogate pair into it."""
    try:
        text.encode()
    except UnicodeEncodeError as error:
        raise InvalidRecordError(f"contains invalid Unicode ({error.reason}); correct or remove it") from error
    return text


def count_common_prefix(first: Sequence[object], second: Sequence[object]) -> int:
    differences = (index for index, pair in enumerate(zip(first, second, strict=False)) if pair[0] != pair[1])
    return next(differences, min(len(first), len(second)))
