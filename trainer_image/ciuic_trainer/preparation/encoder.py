"""Loads a tokenizer and converts examples to flagged tokens, with the same token IDs as transformers and TRL."""

import json
import shutil
import zlib
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple, Self

import numpy as np
from tokenizers import Tokenizer
from tokenizers.decoders import DecodeStream

from ciuic_api.training.spec import PromptFormat
from ciuic_trainer.data.dataset import (
    CHAT_TEMPLATE,
    DOCUMENT_START,
    NO_LOSS,
    TOKENIZER,
    TOKENIZER_CONFIG,
    TOKENIZER_FILES,
    Tokens,
)
from ciuic_trainer.errors import ConfigurationError

from .chat_template import ChatTemplate, EncodedConversation, Mask, count_common_prefix, require_unicode
from .conversation import InvalidRecordError, parse_conversation
from .examples import Completion, Example, Text

END_TOKEN = "<|endoftext|>"


class EncodedRecord(NamedTuple):
    samples: list[Tokens]
    """Each has the shape (tokens,). Only a conversation can have more than one."""
    answers: int = 0
    """The number of answers that the chat template has rendered."""
    answers_without_reasoning: int = 0
    unused_keys: tuple[str, ...] = ()


class Encoder:
    """Encodes texts as documents, and conversations and completions with a loss mask."""

    def __init__(self, backend: Tokenizer, end_token: str, *, flags_text: bool) -> None:
        """Without `flags_text`, special tokens in text are spelled out, so the end token alone can separate
        documents."""
        backend.no_truncation()  # Published tokenizers often truncate or pad, which would corrupt training data.
        backend.no_padding()
        backend.encode_special_tokens = not flags_text
        self.flags_text = flags_text
        vocabulary: dict[str, int] = backend.get_vocab()
        self.end_token = vocabulary[end_token]
        self.vocabulary_size = max(vocabulary.values()) + 1
        self.chat: ChatTemplate | None = None
        self._backend = backend
        self._files: list[Path] = []
        self._custom_template: str | None = None
        self._prompt_format = PromptFormat.CHAT

    @classmethod
    def load(
        cls,
        path: Path,
        *,
        end_token: str | None = None,
        chat_template: str | None = None,
        prompt_format: PromptFormat = PromptFormat.CHAT,
        trust_remote_code: bool = False,
    ) -> Self:
        """Load a model directory's tokenizer, or a tokenizer.json and the files next to it.

        Raises ConfigurationError.
        """
        directory = path.parent if path.name == TOKENIZER else path
        is_model = any((directory / name).is_file() for name in (TOKENIZER_CONFIG, "config.json"))
        tokenizer = None
        try:
            if is_model:
                tokenizer = _load_from_model(directory, trust_remote_code)
                backend = tokenizer.backend_tokenizer
            else:
                backend = Tokenizer.from_file(str(path / TOKENIZER if path.is_dir() else path))
        except Exception as error:  # The tokenizers library raises plain Exception.
            raise ConfigurationError(f"the tokenizer in {path} cannot be used: {error}") from error
        if not end_token and tokenizer is not None:
            end_token = tokenizer.eos_token
        end_token = end_token or END_TOKEN
        if backend.token_to_id(end_token) is None:
            raise ConfigurationError(
                f"the tokenizer in {path} has no token {end_token!r};"
                f" name its end-of-document token as eos_token in {TOKENIZER_CONFIG}"
            )
        if chat_template is not None:
            if "{" not in chat_template:
                raise ConfigurationError(
                    f"training.data.chatTemplate is {chat_template!r:.200}, which is not a Jinja"
                    " template; remove it to use the model's own template, or write the template's text"
                )
            if tokenizer is None:
                raise ConfigurationError(
                    f"a chat template needs the special tokens in {TOKENIZER_CONFIG}; add it to {directory}"
                )
            tokenizer.chat_template = chat_template
        encoder = cls(backend, end_token, flags_text=True)
        encoder._custom_template = chat_template
        encoder._prompt_format = prompt_format
        if tokenizer is not None:
            encoder._files = list_tokenizer_files(directory)
            if tokenizer.chat_template:
                encoder.chat = ChatTemplate(tokenizer)
        return encoder

    def save(self, directory: Path) -> int:
        """Copy the tokenizer's files to `directory`, and return a checksum that identifies the tokenizer."""
        for stale in list_tokenizer_files(directory):
            stale.unlink()
        serialized = self._backend.to_str(pretty=True).encode()
        (directory / TOKENIZER).write_bytes(serialized)
        for file in self._files:  # transformers 4 cannot read the files that transformers 5 saves.
            shutil.copyfile(file, directory / file.name)
        if self._custom_template is not None:
            (directory / CHAT_TEMPLATE).write_text(self._custom_template, encoding="utf-8")
        return zlib.crc32(serialized)

    def encode(self, example: Example) -> EncodedRecord:
        """Return an example's samples. Raises InvalidRecordError or ConfigurationError."""
        if isinstance(example, Text):
            ids = self._encode_document(example.text)
            if not self.flags_text:
                return EncodedRecord([np.array(ids, dtype=np.uint32)])
            return EncodedRecord([_add_flags(ids, np.ones(len(ids), dtype=bool))])
        if isinstance(example, Completion):
            encoded = self._encode_completion(example)
        else:
            encoded = self._require_template().encode(example)
        if not all(mask[1:].any() for _, mask in encoded.samples):
            raise InvalidRecordError("has no tokens to learn from; check the record and the chat template")
        samples = [_add_flags(ids, mask) for ids, mask in encoded.samples]
        return EncodedRecord(samples, encoded.answers, encoded.answers_without_reasoning, encoded.unused_keys)

    def encode_prompt(self, messages: list[dict[str, str]]) -> list[int]:
        """Return the tokens that precede the next answer, as in training. Raises InvalidRecordError.

        Without a chat format, the model continues the last message.
        """
        if self.chat is None or self._prompt_format is PromptFormat.PLAIN:
            return self._encode_text(messages[-1]["content"])
        asked = [*messages, {"role": "assistant", "content": "?"}]
        return self.chat.encode_prompt(parse_conversation({}, asked, first_trained=len(messages)).messages[:-1])

    @property
    def opened_reasoning(self) -> str:
        """Return the beginning of each answer that `encode_prompt` has already written, such as <think>."""
        if self.chat is None or self._prompt_format is PromptFormat.PLAIN:
            return ""
        return self.chat.opened_reasoning

    def start_decoding(self) -> Callable[[int], str]:
        """Return a function that takes the next token, and returns the characters that it completes."""
        stream = DecodeStream(skip_special_tokens=False)
        return lambda token: stream.step(self._backend, token) or ""

    def _require_template(self) -> ChatTemplate:
        if self.chat is None:  # No record is at fault, so `onInvalid: Skip` must not apply.
            raise ConfigurationError(
                "the records need a chat format, but the tokenizer has no chat template; set training.data.chatTemplate"
                " to a Jinja template, or choose the Instruct or Chat version of the model. To train on prompts and"
                " completions without adding role tokens, set training.data.promptFormat to Plain"
            )
        return self.chat

    def _encode_completion(self, example: Completion) -> EncodedConversation:
        if not example.completion.strip():
            raise InvalidRecordError(
                "has an empty completion, which would teach the model to say nothing; write it or remove the record"
            )
        if self._prompt_format is PromptFormat.CHAT:
            chat = self._require_template()
            header = chat.answer_header.strip()
            if not header or header not in example.prompt:  # Otherwise the template has already been applied.
                messages = [
                    {"role": "user", "content": example.prompt},
                    {"role": "assistant", "content": example.completion},
                ]
                return chat.encode(parse_conversation({}, messages))
        ids = self._encode_document(example.prompt + example.completion)
        mask = np.arange(len(ids)) >= count_common_prefix(self._encode_text(example.prompt), ids)
        return EncodedConversation([(ids, mask)], answers=0, answers_without_reasoning=0)

    def _encode_document(self, text: str) -> list[int]:
        ids = self._encode_text(text)
        if ids[-1:] != [self.end_token]:
            ids.append(self.end_token)
        return ids

    def _encode_text(self, text: str) -> list[int]:
        """Encode text with the tokenizer's BOS token, unless the text already starts with it."""
        encoding = self._backend.encode(require_unicode(text))
        ids: list[int] = encoding.ids
        is_repeated = len(ids) > 1 and ids[0] == ids[1] and encoding.special_tokens_mask[0]
        return ids[1:] if is_repeated else ids


def list_tokenizer_files(directory: Path) -> list[Path]:
    return [directory / name for name in TOKENIZER_FILES if (directory / name).is_file()]


def _load_from_model(directory: Path, trust_remote_code: bool) -> Any:
    from transformers import AutoTokenizer  # This import takes seconds, and a bare tokenizer.json does not need it.

    if not list_tokenizer_files(directory):  # transformers would create an empty tokenizer.
        raise ValueError(f"it has no {TOKENIZER}")
    tokenizer = AutoTokenizer.from_pretrained(directory, trust_remote_code=trust_remote_code)
    if not tokenizer.is_fast:
        raise ValueError(f"it has no {TOKENIZER}; convert it to the format of the tokenizers library")
    # transformers 5 ignores add_bos_token if there is a tokenizer.json. DeepSeek's models state it nowhere else.
    settings = directory / TOKENIZER_CONFIG
    needs_bos = settings.is_file() and json.loads(settings.read_bytes()).get("add_bos_token")
    if needs_bos and tokenizer.encode("")[:1] != [tokenizer.bos_token_id]:
        tokenizer.add_bos_token = True
    return tokenizer


def _add_flags(ids: list[int], mask: Mask) -> Tokens:
    tokens = np.array(ids, dtype=np.uint32)
    tokens[~mask] |= NO_LOSS
    tokens[0] |= DOCUMENT_START | NO_LOSS  # The previous document must not predict it.
    return tokens
