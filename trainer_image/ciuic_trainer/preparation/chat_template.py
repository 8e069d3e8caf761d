"""Converts a conversation to training samples with a model's chat template.

A published template builds prompts for serving. It may drop reasoning, tool calls or whole messages, so its output is
never trusted. Two invariants hold for every record, or the record is refused:

1. Each piece of the record reaches the tokens. A copy of the record with a tag at both ends of each piece is rendered
   too, because a short text could occur in the output by chance.
2. Each answer is learned exactly once. A sample ends with an answer after the prompt that a server builds for it, and
   earlier answers are learned where they stand in that prompt. One that the prompt drops or alters, as it does with
   reasoning, gets another sample. An empty reasoning block is no part of an answer, so losing it does not count.

The prompts come from the model's own template. The answers come from TRL's training version of it, if there is one,
whose `{% generation %}` markers say where an answer ends. Without markers, an answer ends with the tokens that close
its turn.
"""

import json
import re
from collections.abc import Sequence
from dataclasses import replace
from functools import cached_property
from itertools import chain
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from .conversation import (
    ASSISTANT,
    REASONING_END,
    REASONING_START,
    SYSTEM,
    TOOL,
    USER,
    Conversation,
    InvalidRecordError,
    Message,
    ToolCall,
)

Mask = npt.NDArray[np.bool_]
Variables = dict[str, Any]

THINKING_SWITCHES = ("thinking", "enable_thinking", "thinking_mode")
"""Templates select their reasoning mode with these variables."""
_THINKING_ON = {"thinking": True, "enable_thinking": True}
_MARKER = re.compile(r"\{%-?\s*generation\s*-?%\}")
_TRAILING_TAGS = re.compile(r"(?:<think>\s*</think>|<think>|</think>)\s*\Z")
_LEADING_TAGS = re.compile(r"\A(?:<think>\s*</think>|<think>|</think>)\s*")
_EMPTY_BLOCK = re.compile(r"(?:\s*<think>)?(?:\s*</think>)?\s*")
_PROBE = "CiuicProbe"
_TAG = re.compile(rf"{_PROBE}\d+x")
_CALL_REFERENCES = {(TOOL, "tool_call_id"), (TOOL, "name")}
"""These keys only say to which call a result belongs. Most templates show that by the order."""
_QUESTION = Message(USER, "?")
_SET_TEMPLATE = "set training.data.chatTemplate to a template"
_TOOL_TEMPLATES = (
    "; the template of deepseek-ai/DeepSeek-V4.1-Flash works for DeepSeek models, and that of Qwen/Qwen3-8B for Qwen"
)


class _Answer(NamedTuple):
    header: str
    """The text after the prompt that the template's markers exclude from the loss."""
    text: str
    trailer: str
    """The text that the template appends although the model does not generate it."""


class _Turn(NamedTuple):
    """An answer that counts toward the loss, and the prompt that a server builds for it."""

    position: int
    """The index of its message."""
    prompt: str
    answer: _Answer


class EncodedConversation(NamedTuple):
    samples: list[tuple[list[int], Mask]]
    """The token IDs of each sample, and which of them count toward the loss. The last one has the last answer."""
    answers: int
    answers_without_reasoning: int
    """The number of answers that teach a reasoning model not to reason."""
    unused_keys: tuple[str, ...] = ()
    """The keys of its messages that have no effect."""


class _Sample(NamedTuple):
    text: str
    answers: list[tuple[int, int]]
    """The start and end of each answer in `text`."""
    trailer: str
    position: int
    """The index of its last message."""


class _TurnEnd(NamedTuple):
    closing: str
    """The text that ends every answer."""
    trailer: str
    stop_token: int | None


class ChatTemplate:
    def __init__(self, tokenizer: Any) -> None:
        """Use the chat template of a transformers tokenizer."""
        self._tokenizer = tokenizer
        self._renderers: dict[bool, tuple[_Renderer, _Renderer]] = {}
        self._is_key_used: dict[tuple[str, str], bool] = {}
        """Whether the template uses a key in the messages of a role. The first conversation that has it decides."""

    def encode(self, conversation: Conversation) -> EncodedConversation:
        """Return the samples of a conversation. Raises InvalidRecordError."""
        positions = [position for position, message in enumerate(conversation.messages) if message.is_trained]
        turns = [self._render_turn(conversation, position) for position in positions]
        samples = self._join_turns(conversation, turns)
        tagged, tags = _tag_pieces(conversation)
        last_turns = (self._render_turn(tagged, sample.position) for sample in samples)
        text = "".join(turn.prompt + turn.answer.text for turn in last_turns)
        rendered_tags = set(_TAG.findall(text))
        for tag, problem in tags.items():
            if tag not in rendered_tags:
                raise InvalidRecordError(problem)
        without_reasoning = sum(
            self._skips_reasoning(sample.text, *span) for sample in samples for span in sample.answers
        )
        unused_keys = self._find_unused_keys(conversation, turns[-1])
        return EncodedConversation(list(map(self._tokenize, samples)), len(turns), without_reasoning, unused_keys)

    def encode_prompt(self, history: list[Message]) -> list[int]:
        """Return the token IDs after which the model writes the next answer. Raises InvalidRecordError."""
        text = self._get_renderers()[0].render(history, {}, prompt=True)
        ids: list[int] = self._tokenizer.backend_tokenizer.encode(require_unicode(text), add_special_tokens=False).ids
        return ids

    @cached_property
    def answer_header(self) -> str:
        """Return the text between a question and the answer."""
        return self._get_renderers()[0].render([Message(USER, _PROBE)], {}, prompt=True).partition(_PROBE)[2]

    @property
    def opened_reasoning(self) -> str:
        """Return the beginning of a reasoning block that the prompt has already written, or an empty string."""
        tags = _find_trailing_tags(self.answer_header)
        return "" if REASONING_END in tags else tags

    def find_stop_token(self) -> int | None:
        """Return the ID of the special token that ends an answer, or None if there is none."""
        try:
            return self._turn_end.stop_token
        except InvalidRecordError:  # The template may require a system message or tools.
            return None

    def _get_renderers(self, *, has_tools: bool = False) -> tuple["_Renderer", "_Renderer"]:
        """Return the renderers of prompts and of answers. A tokenizer can have a separate template for tools."""
        if has_tools not in self._renderers:
            try:
                template = self._tokenizer.get_chat_template(None, [] if has_tools else None)
            except ValueError as error:
                raise InvalidRecordError(f"has no default chat template; {_SET_TEMPLATE}") from error
            serving = training = _Renderer(self._tokenizer, template)
            if patched := _find_training_template(self._tokenizer, template):
                training = _Renderer(self._tokenizer, patched)
            self._renderers[has_tools] = serving, training
        return self._renderers[has_tools]

    def _find_unused_keys(self, conversation: Conversation, last: _Turn) -> tuple[str, ...]:
        """Return the keys of the messages without which the last turn is rendered the same."""
        keys = [
            (message.role, key)
            for message in conversation.messages
            for key, value in message.other_fields.items()
            if value not in ("", {}) and (message.role, key) not in _CALL_REFERENCES
        ]
        for role, key in keys:
            if (role, key) not in self._is_key_used:
                try:
                    is_used = self._render_turn(_remove_key(conversation, role, key), last.position) != last
                except InvalidRecordError:
                    is_used = True
                self._is_key_used[role, key] = is_used
        return tuple(key for role, key in keys if not self._is_key_used[role, key])

    def _skips_reasoning(self, text: str, start: int, end: int) -> bool:
        """Return whether the model could reason before this answer in a sample, and would learn not to."""
        if REASONING_END in _match_empty_block(text, start):
            return True
        is_turned_off = REASONING_END in _find_trailing_tags(text[:start])
        return self._get_renderers()[0].removes_reasoning and not is_turned_off and REASONING_END not in text[start:end]

    def _render_turn(self, conversation: Conversation, position: int) -> _Turn:
        serving, training = self._get_renderers(has_tools=bool(conversation.tools))
        variables = _build_variables(conversation)
        history = conversation.messages[:position]
        message = conversation.messages[position]
        prompt = own_prompt = serving.render(history, variables, prompt=True)
        is_last = position == len(conversation.messages) - 1
        if history[-1].role == USER and not message.tool_calls and not is_last:
            # Such an answer does not depend on earlier turns, and rendering them for each one takes quadratic time.
            history = [*(first for first in history[:1] if first.role == SYSTEM), history[-1]]
        if training is not serving or len(history) < position:
            own_prompt = training.render(history, variables, prompt=True)
        answer = self._render_answer(training, history, message, variables, own_prompt)
        self._require_closed_calls(training, message, answer)
        return _Turn(position, prompt, answer)

    def _join_turns(self, conversation: Conversation, turns: list[_Turn]) -> list[_Sample]:
        """Return as few samples as hold each answer once, in the order of their last answers."""
        samples = []
        while turns:
            *earlier, last = turns
            turns = []
            answers = []
            for turn in earlier:
                if span := self._find_answer(conversation, turn, last):
                    answers.append(span)
                else:
                    turns.append(turn)
            text = last.prompt + last.answer.header + last.answer.text
            answers.append((len(text) - len(last.answer.text), len(text)))
            samples.append(_Sample(text, answers, last.answer.trailer, last.position))
        return samples[::-1]

    def _find_answer(self, conversation: Conversation, turn: _Turn, later: _Turn) -> tuple[int, int] | None:
        """Return the range of an answer in the prompt of a later one, or None if that prompt drops or alters it."""
        question = turn.prompt.removesuffix(_find_trailing_tags(turn.prompt))
        opening = turn.prompt[len(question) :] + turn.answer.header
        text = turn.answer.text
        if self.find_stop_token() not in (None, self._tokenizer.eos_token_id):
            # Phi-3 ends each turn with a stop token, and adds the EOS token only at the end of a conversation.
            text = text.removesuffix(self._tokenizer.eos_token or "")
        has_reasoning = conversation.messages[turn.position].has_reasoning
        body = text if has_reasoning else (opening + text).removeprefix(_match_empty_block(opening + text, 0))
        if body not in later.prompt:
            return None

        start = len(question) if later.prompt.startswith(question) else self._locate_answer(conversation, turn, later)
        if later.prompt.startswith(opening + text, start):
            return start + len(opening), start + len(opening + text)
        block = _match_empty_block(later.prompt, start)
        if has_reasoning or not later.prompt.startswith(body, start + len(block)):
            return None
        end = start + len(block + body)
        return (end - len(body) if block.strip() else start), end

    def _locate_answer(self, conversation: Conversation, turn: _Turn, later: _Turn) -> int:
        """Return where an answer starts in a later prompt that has changed the text before it, or else the end.

        Mistral's template moves the system prompt to the last question, and others drop earlier reasoning.
        """
        history = conversation.messages[: later.position]
        history[turn.position] = Message(ASSISTANT, _PROBE)
        serving, _ = self._get_renderers(has_tools=bool(conversation.tools))
        try:
            before, probe, _ = serving.render(history, _build_variables(conversation), prompt=True).partition(_PROBE)
        except InvalidRecordError:  # A template may require a call before each result.
            return len(later.prompt)
        before = before.removesuffix(_find_trailing_tags(before))
        return len(before) if probe and later.prompt.startswith(before) else len(later.prompt)

    def _render_answer(
        self, renderer: "_Renderer", history: list[Message], message: Message, variables: Variables, prompt: str
    ) -> _Answer:
        """Return the text that the model must generate after `prompt`."""
        tags = _find_trailing_tags(prompt)
        is_closed = REASONING_END in tags
        is_open = bool(tags) and not is_closed
        if is_closed and message.has_reasoning:
            raise InvalidRecordError(
                f"has reasoning in message {message.number}, but the prompt of the chat template turns reasoning off;"
                " turn it on in the record's chat_template_kwargs, or remove the reasoning"
            )
        if is_closed:
            message = replace(message, reasoning=None)
        rendered = renderer.render_with_spans([*history, message], variables)
        answer = self._cut_answer(*rendered, prompt)
        if answer is not None and _is_complete(answer.text, message, is_open=is_open):
            return answer
        # The template drops the reasoning, or its tags differ from those of the prompt. It renders only the rest.
        if message.reasoning is not None:
            rendered = renderer.render_with_spans([*history, replace(message, reasoning=None)], variables)
        answer = self._cut_answer(*rendered, prompt.removesuffix(tags))
        if answer is None:
            raise InvalidRecordError(
                f"has an answer in message {message.number} that the chat template does not render after the prompt for"
                f" it; {_SET_TEMPLATE} that supports such a conversation, and serve the model with it"
            )
        text = _LEADING_TAGS.sub("", answer.text)
        if not is_closed:
            text = _write_reasoning(message, tags) + text
        header = "" if tags else _TRAILING_TAGS.sub("", answer.header)
        return _Answer(header, text, answer.trailer)

    def _cut_answer(self, text: str, spans: list[tuple[int, int]], prompt: str) -> _Answer | None:
        """Return what follows `prompt` in the rendered messages, or None if they do not start with it."""
        if not text.startswith(prompt):
            return None
        if spans := [span for span in spans if span[1] > len(prompt)]:
            start = max(len(prompt), spans[0][0])
            end = spans[-1][1]
        elif self._turn_end.closing.strip():
            start = len(prompt)
            end = len(text.removesuffix(self._turn_end.trailer))
        else:
            raise InvalidRecordError(
                "cannot teach the model to stop, because the chat template does not end an assistant turn;"
                f" {_SET_TEMPLATE} with {{% generation %}} markers"
            )
        return _Answer(text[len(prompt) : start], text[start:end], text[end:])

    def _require_closed_calls(self, renderer: "_Renderer", message: Message, answer: _Answer) -> None:
        """Refuse calls that are not followed by exactly one stop token.

        DeepSeek-V3 writes one after each but the first.
        """
        if not message.tool_calls or (stop_token := self.find_stop_token()) is None:
            return
        stop = self._tokenizer.convert_ids_to_tokens(stop_token)
        # Some models end tool calls with another token than answers.
        if stop in renderer.call_ending and answer.text.count(stop) != 1:
            raise InvalidRecordError(
                f"has tool calls in message {message.number} that the chat template does not end with one {stop}, so"
                f" the model would not learn when to stop; {_SET_TEMPLATE} for tool calls, and serve the model with it"
            )

    def _tokenize(self, sample: _Sample) -> tuple[list[int], Mask]:
        backend = self._tokenizer.backend_tokenizer
        text = require_unicode(sample.text + sample.trailer)
        cut = sample.answers[-1][0]
        # A server tokenizes the prompt alone, so its last newline must not merge with the first one of the answer.
        is_split = text[cut - 1 : cut + 1] == "\n\n"
        ids, offsets = self._encode_parts([text[:cut], text[cut:]] if is_split else [text])
        if is_split and backend.decode(ids, skip_special_tokens=False) != text:
            whole_ids, whole_offsets = self._encode_parts([text])
            if backend.decode(whole_ids) != backend.decode(ids):  # Some tokenizers add a space before each part.
                ids, offsets = whole_ids, whole_offsets
        mask = np.zeros(len(ids), dtype=bool)
        for start, end in sample.answers:
            mask |= (offsets[:, 1] > start) & (offsets[:, 0] < end)
        return ids, mask

    def _encode_parts(self, parts: list[str]) -> tuple[list[int], npt.NDArray[np.int64]]:
        """Tokenize each part alone. Return the IDs, and the start and end of each token in the joined text."""
        ids: list[int] = []
        offsets = []
        start = 0
        for part in parts:
            encoding = self._tokenizer.backend_tokenizer.encode(part, add_special_tokens=False)
            ids += encoding.ids
            offsets.append(np.fromiter(chain.from_iterable(encoding.offsets), np.int64) + start)
            start += len(part)
        return ids, np.concatenate(offsets).reshape(-1, 2)

    @cached_property
    def _turn_end(self) -> _TurnEnd:
        renderer = self._get_renderers()[0]
        turn = [_QUESTION, Message(ASSISTANT, _PROBE)]
        last, middle = (renderer.render(messages, {}).partition(_PROBE)[2] for messages in (turn, [*turn, _QUESTION]))
        # Different special tokens can start with the same characters, so whole tokens are compared.
        first, second = (
            self._tokenizer.backend_tokenizer.encode(tail, add_special_tokens=False) for tail in (last, middle)
        )
        shared = first.ids[: count_common_prefix(first.ids, second.ids)]
        stop = self._choose_stop_token(shared)
        if stop is None:
            return _TurnEnd(last[: count_common_prefix(last, middle)], "", None)
        rest = last[first.offsets[shared.index(stop)][1] :].lstrip()
        trailer = "" if rest == self._tokenizer.eos_token else rest
        return _TurnEnd(last.removesuffix(rest), trailer, stop)

    def _choose_stop_token(self, ids: list[int]) -> int | None:
        """Return the EOS token if it is among the tokens that end a turn, or else the first special one."""
        eos: int | None = self._tokenizer.eos_token_id
        if eos in ids:
            return eos
        added = self._tokenizer.added_tokens_decoder
        return next((token for token in ids if token in added and added[token].special), None)


class _CallSpelling(NamedTuple):
    has_json_arguments: bool
    """Whether the arguments are a JSON string instead of an object."""
    empty_content: str | None


class _Renderer:
    """Renders messages with one template, in the spelling that the template understands."""

    def __init__(self, tokenizer: Any, template: str) -> None:
        self._template = template
        self._has_markers = bool(_MARKER.search(template))
        self._special_tokens = tokenizer.special_tokens_map
        answer = {"role": ASSISTANT, "content": "!"}
        self._reasoning_field = next(
            (name for name in ("reasoning_content", "thinking", "reasoning") if self._shows(answer | {name: _PROBE})),
            None,
        )
        inline = answer | {"content": f"{REASONING_START}{_PROBE}{REASONING_END}!"}
        history = self._probe(inline, {"role": USER, "content": "?"})
        self._keeps_inline_reasoning = _PROBE in history
        self.removes_reasoning = bool(history) and not self._keeps_inline_reasoning
        """Whether it removes <think> blocks from earlier answers, which shows that the model writes them."""
        spellings = [_CallSpelling(is_json, empty) for empty in ("", None) for is_json in (False, True)]
        self._call_spelling = next(filter(self._shows_call, spellings), spellings[0])
        calls = Message(ASSISTANT, "", tool_calls=(ToolCall(_PROBE, {}, "a" * 9),) * 2)
        self.call_ending = self._probe(self._spell(calls, self._call_spelling)).rpartition(_PROBE)[2]
        """The text after the second of two tool calls."""

    def render(self, messages: list[Message], variables: Variables, *, prompt: bool = False) -> str:
        return self._apply(self._spell_all(messages, ends_with_answer=False), variables, prompt=prompt)[0]

    def render_with_spans(self, messages: list[Message], variables: Variables) -> tuple[str, list[tuple[int, int]]]:
        """Render messages that end with an answer. Also return the ranges of the text between generation markers."""
        return self._apply(self._spell_all(messages, ends_with_answer=True), variables, spans=self._has_markers)

    def _spell_all(self, messages: list[Message], *, ends_with_answer: bool) -> list[dict[str, Any]]:
        if self._reasoning_field is None and not self._keeps_inline_reasoning:
            # Such templates forget to remove the reasoning before a tool call, which clients do not send back.
            count = len(messages) - ends_with_answer
            messages = [*(replace(message, reasoning=None) for message in messages[:count]), *messages[count:]]
        return [self._spell(message, self._call_spelling) for message in messages]

    def _spell(self, message: Message, spelling: _CallSpelling) -> dict[str, Any]:
        fields = {**message.other_fields, "role": message.role, "content": message.content}
        if self._reasoning_field is None:
            fields["content"] = _write_reasoning(message, "") + message.content
        elif message.reasoning is not None:
            fields[self._reasoning_field] = message.reasoning.strip()
        if message.tool_calls:  # Templates test whether the field is present, not whether it is empty.
            fields["content"] = fields["content"] or spelling.empty_content
            fields["tool_calls"] = [_spell_call(call, spelling) for call in message.tool_calls]
        return fields

    def _shows_call(self, spelling: _CallSpelling) -> bool:
        call = ToolCall("name", {"key": _PROBE}, "a" * 9)
        text = self._probe(self._spell(Message(ASSISTANT, "", tool_calls=(call,)), spelling))
        is_python_dictionary = "{'key'" in text
        return _PROBE in text and not is_python_dictionary

    def _shows(self, *messages: dict[str, Any]) -> bool:
        return _PROBE in self._probe(*messages)

    def _probe(self, *messages: dict[str, Any]) -> str:
        try:
            return self._apply([{"role": USER, "content": "?"}, *messages], _THINKING_ON)[0]
        except InvalidRecordError:
            return ""

    def _apply(
        self, messages: list[dict[str, Any]], variables: Variables, *, prompt: bool = False, spans: bool = False
    ) -> tuple[str, list[tuple[int, int]]]:
        # `apply_chat_template` calls this function, but returns the ranges only as a mask of tokens.
        from transformers.utils.chat_template_utils import render_jinja_template

        try:
            texts, ranges = render_jinja_template(
                conversations=[messages],
                chat_template=self._template,
                return_assistant_tokens_mask=spans,
                add_generation_prompt=prompt,
                **self._special_tokens | variables,
            )
        except Exception as error:  # A template can raise anything.
            raise InvalidRecordError(
                f"is rejected by the chat template: {error}; correct the record, or {_SET_TEMPLATE} that accepts it"
            ) from error
        return texts[0], ranges[0] if spans else []


def _build_variables(conversation: Conversation) -> Variables:
    messages, tools, variables = conversation
    if any(message.has_reasoning for message in messages) and variables.keys().isdisjoint(THINKING_SWITCHES):
        variables = variables | _THINKING_ON
    return variables | {"tools": tools} if tools else variables


def _remove_key(conversation: Conversation, role: str, key: str) -> Conversation:
    messages = []
    for message in conversation.messages:
        kept = {name: value for name, value in message.other_fields.items() if (message.role, name) != (role, key)}
        messages.append(replace(message, other_fields=kept))
    return conversation._replace(messages=messages)


def _find_trailing_tags(prompt: str) -> str:
    match = _TRAILING_TAGS.search(prompt[-64:])
    return match[0] if match else ""


def _match_empty_block(text: str, start: int) -> str:
    """Return the reasoning tags and the whitespace at `start`, which may be nothing."""
    match = _EMPTY_BLOCK.match(text, start)
    return match[0] if match else ""


def _find_training_template(tokenizer: Any, template: str) -> str | None:
    """Return TRL's training version of a published template, or None if it has none."""
    if _MARKER.search(template):
        return None
    from trl.chat_template_utils import get_training_chat_template  # This import takes seconds.

    original = tokenizer.chat_template
    tokenizer.chat_template = template
    try:
        patched: str | None = get_training_chat_template(tokenizer, require_prefix_preservation=False)
    except ValueError:
        return None
    finally:
        tokenizer.chat_template = original
    return patched


def _spell_call(call: ToolCall, spelling: _CallSpelling) -> dict[str, Any]:
    arguments: object = call.arguments
    if spelling.has_json_arguments:
        arguments = json.dumps(arguments, ensure_ascii=False, default=str)
    fields = {"type": "function", "function": {"name": call.name, "arguments": arguments}}
    if call.id is not None:
        fields["id"] = call.id
    return fields


def _write_reasoning(message: Message, opening: str) -> str:
    """Return a message's reasoning block without `opening`, the part of it that the prompt has."""
    if not opening:
        if message.reasoning is None:
            return ""
        return f"{REASONING_START}{message.reasoning}{REASONING_END}{message.separator}"
    # DeepSeek-R1 puts the tags on separate lines, and DeepSeek-V3.1 writes no whitespace around them.
    if opening == REASONING_START:
        return (message.reasoning or "").strip() + REASONING_END
    if message.reasoning is not None and message.has_reasoning:
        return f"{message.reasoning.lstrip()}{REASONING_END}{message.separator}"
    return f"\n{REASONING_END}\n\n"


def _is_complete(text: str, message: Message, *, is_open: bool) -> bool:
    """Return whether an answer has the reasoning and the calls, and closes a block that the prompt has opened."""
    if is_open and (REASONING_END not in text or text.lstrip().startswith(REASONING_START)):
        return False
    if message.has_reasoning and (tags := _LEADING_TAGS.match(text)) and REASONING_END in tags[0]:
        return False
    pieces = [(message.reasoning or "").strip(), *(call.name for call in message.tool_calls)]
    return all(piece in text for piece in pieces)


def _tag_pieces(conversation: Conversation) -> tuple[Conversation, dict[str, str]]:
    """Return a copy with unique tags around each piece, and for each tag the error to report if it is not rendered."""
    problems: dict[str, str] = {}

    def add_tags(text: str, piece: str, remedy: str = "", examples: str = "") -> str:
        if not text.strip():
            return text
        first, last = (f"{_PROBE}{len(problems) + offset}x" for offset in range(2))
        problems[first] = problems[last] = (
            f"would lose {piece}, which the chat template does not render; {remedy}{_SET_TEMPLATE} that renders it, and"
            f" serve the model with that template{examples}"
        )
        return first + text + last

    messages = []
    for message in conversation.messages:
        place = f"{message.role} message {message.number}" if message.number else "'system'"
        calls = tuple(
            call._replace(
                name=add_tags(call.name, f"a tool call in {place}"),
                arguments=call.arguments | {"tag": add_tags("?", f"the arguments of a tool call in {place}")},
            )
            for call in message.tool_calls
        )
        reasoning = message.reasoning
        if reasoning is not None and message.is_trained:  # A server also omits the reasoning of earlier answers.
            reasoning = add_tags(reasoning, f"the reasoning of {place}")
        content = add_tags(message.content, f"the text of {place}")
        messages.append(replace(message, content=content, reasoning=reasoning, tool_calls=calls))
    tools = []
    for tool in conversation.tools:
        remedy = "describe the tools in the system message and remove 'tools', or "
        name = add_tags(tool["function"]["name"], "the list 'tools'", remedy, _TOOL_TEMPLATES)
        tools.append(tool | {"function": tool["function"] | {"name": name}})
    return Conversation(messages, tools, conversation.options), problems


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
