"""Renders conversations with a model's chat template, and finds the text that the assistant generates.

transformers can only do the latter if the template has `{% generation %}` markers, which most published templates lack. Without
them, an assistant turn starts where the prompt for that turn ends, and it includes the tokens that end the turn.
"""

import re
from collections.abc import Sequence
from functools import cached_property
from typing import Any

import numpy as np
import numpy.typing as npt

from .examples import Conversation, InvalidRecordError, Message

Mask = npt.NDArray[np.bool_]

REASONING_END = "</think>"
_MARKER = re.compile(r"\{%-?\s*generation\s*-?%\}")
_PLACEHOLDER = "\ue000{}\ue001"
"""These private-use characters do not occur in templates, and whitespace trimming keeps them."""
_PROBE = _PLACEHOLDER.format("")
_USE_MARKERS = "set training.data.chatTemplate or --chat-template to a template with {% generation %} markers"


class ChatTemplate:
    def __init__(self, tokenizer: Any) -> None:
        """Use the chat template of a transformers tokenizer."""
        self._tokenizer = tokenizer

    def encode(self, conversation: Conversation) -> tuple[list[int], Mask]:
        """Return the token IDs and which of them count toward the loss. Raises InvalidRecordError."""
        messages, options = conversation.messages, conversation.options
        answers = [index for index, message in enumerate(messages) if message["role"] == "assistant"]
        if conversation.trained == answers and _MARKER.search(
            self._tokenizer.get_chat_template(None, options.get("tools"))
        ):
            require_unicode(self._apply(messages, options, tokenize=False))
            encoded = self._apply(messages, options, return_dict=True, return_assistant_tokens_mask=True)
            return encoded["input_ids"], np.array(encoded["assistant_masks"], dtype=bool)
        text = require_unicode(self._render(messages, options))
        encoding = self._tokenizer.backend_tokenizer.encode(text, add_special_tokens=False)
        offsets = np.array(encoding.offsets).reshape(-1, 2)
        mask = np.zeros(len(offsets), dtype=bool)
        end = 0
        for index in conversation.trained:
            start = self._find_start(text, conversation, index)
            if start < end:
                raise InvalidRecordError(f"has an answer in message {index + 1} that cannot be located; {_USE_MARKERS}")
            end = self._find_end(text, conversation, index, start)
            mask |= (offsets[:, 1] > start) & (offsets[:, 0] < end)
        return encoding.ids, mask

    @cached_property
    def answer_header(self) -> str:
        """Return the text between a question and the answer."""
        return self._render([{"role": "user", "content": _PROBE}], {}, prompt=True).partition(_PROBE)[2]

    @cached_property
    def turn_end(self) -> str:
        """Return the text that follows an answer, whether or not the conversation continues."""
        question = {"role": "user", "content": "?"}
        turn = [question, {"role": "assistant", "content": _PROBE}]
        last, middle = (self._render(messages, {}).partition(_PROBE)[2] for messages in (turn, [*turn, question]))
        if middle.startswith(last):
            return last
        # Different special tokens can start with the same characters, so whole tokens are compared.
        first, second = self._tokenizer.backend_tokenizer.encode_batch([last, middle], add_special_tokens=False)
        shared = count_common_prefix(first.ids, second.ids)
        return last[: first.offsets[shared - 1][1]] if shared else ""

    def find_stop_token(self) -> int | None:
        """Return the ID of the special token that ends an answer, or None if there is none."""
        try:
            ids = self._tokenizer.backend_tokenizer.encode(self.turn_end, add_special_tokens=False).ids
        except InvalidRecordError:  # The template may require a system message or tools.
            return None
        added = self._tokenizer.added_tokens_decoder
        return next((token for token in reversed(ids) if token in added and added[token].content.strip()), None)

    def _find_start(self, text: str, conversation: Conversation, index: int) -> int:
        messages, options = conversation.messages, conversation.options
        if index > 0 and text.startswith(prompt := self._render(messages[:index], options, prompt=True)):
            return len(prompt)
        # The prompt has text that the conversation lacks, such as an opening <think>. Find where the answer has an effect.
        probe = [*messages[:index], {"role": "assistant", "content": _PROBE}, *messages[index + 1 :]]
        return count_common_prefix(text, self._render(probe, options))

    def _find_end(self, text: str, conversation: Conversation, index: int, start: int) -> int:
        if not self.turn_end.strip():
            raise InvalidRecordError(
                f"cannot teach the model to stop, because the chat template does not end an assistant turn; {_USE_MARKERS}"
            )
        messages = conversation.messages
        if index == len(messages) - 1:
            return len(text)
        if text.startswith(turn := self._render(messages[: index + 1], conversation.options)):
            return len(turn)
        # The template renders the last turn differently from earlier ones.
        position = text.find(self.turn_end, start)
        if position < 0:
            raise InvalidRecordError(
                f"has an answer in message {index + 1} whose end cannot be located; {_USE_MARKERS}"
            )
        return position + len(self.turn_end)

    def _render(self, messages: list[Message], options: dict[str, Any], *, prompt: bool = False) -> str:
        """Render messages, but keep the reasoning that templates such as DeepSeek-R1's remove from answers."""
        text: str = self._apply(messages, options, tokenize=False, add_generation_prompt=prompt)
        dropped = {
            _PLACEHOLDER.format(index): message["content"]
            for index, message in enumerate(messages)
            if message["role"] == "assistant" and _lacks_reasoning(text, message["content"])
        }
        if not dropped:
            return text
        replaced = [
            message | {"content": placeholder} if (placeholder := _PLACEHOLDER.format(index)) in dropped else message
            for index, message in enumerate(messages)
        ]
        text = self._apply(replaced, options, tokenize=False, add_generation_prompt=prompt)
        for placeholder, content in dropped.items():
            # Some templates mark an answer without reasoning with an empty or unopened reasoning block.
            before, found, after = text.partition(placeholder)
            text = re.sub(r"(<think>\s*)?</think>\s*$", "", before) + content + after if found else text
        return text

    def _apply(self, messages: list[Message], options: dict[str, Any], **arguments: Any) -> Any:
        try:
            return self._tokenizer.apply_chat_template(messages, **options, **arguments)
        except Exception as error:  # A template can raise anything.
            raise InvalidRecordError(f"is rejected by the chat template: {error}") from error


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


def _lacks_reasoning(text: str, content: str) -> bool:
    """Return whether a message has reasoning that is missing from the rendered text."""
    reasoning, found, _ = content.partition(REASONING_END)
    if not found:
        return False
    reasoning = reasoning.strip().removeprefix("<think>").strip()
    return not any(before.rstrip().endswith(reasoning) for before in text.split(REASONING_END)[:-1])
