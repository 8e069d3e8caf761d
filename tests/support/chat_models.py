"""Chat templates in the styles of published models, and a tiny model that uses them.

In a template, `[[` and `]]` enclose the text that the assistant generates.
"""

import json
from pathlib import Path

from tokenizers import Tokenizer, decoders, models, pre_tokenizers, processors

TEMPLATES = {
    # It adds a default system prompt and supports tools.
    "qwen2": (
        "{% if messages[0].role != 'system' %}<|start|>system\nBe brief.{{ tools | tojson if tools }}<|end|>\n{% endif"
        " %}{% for m in messages %}<|start|>{{ m.role }}\n{% if m.role == 'assistant' %}[[{{ m.content }}{% if"
        " 'tool_calls' in m %}<call>{{ m.tool_calls | tojson }}{% endif %}<|end|>\n]]{% else %}{{ m.content }}<|end|>\n"
        "{% endif %}{% endfor %}{% if add_generation_prompt %}<|start|>assistant\n{% endif %}"
    ),
    # Only the last answer gets a reasoning block, so a conversation does not start with its shorter versions.
    "qwen3": (
        "{% for m in messages %}<|start|>{{ m.role }}\n{% if m.role == 'assistant' %}[["
        "{% if loop.last and '</think>' not in m.content %}<think>\n\n</think>\n\n{% endif %}{{ m.content }}<|end|>\n]]"
        "{% else %}{{ m.content }}<|end|>\n{% endif %}{% endfor %}{% if add_generation_prompt %}<|start|>assistant\n"
        "{% endif %}"
    ),
    # It writes BOS itself and trims the content.
    "llama3": (
        "{{ bos_token }}{% for m in messages %}<|start|>{{ m.role }}\n\n{% if m.role == 'assistant' %}"
        "[[{{ m.content | trim }}<|end|>]]{% else %}{{ m.content | trim }}<|end|>{% endif %}{% endfor %}"
        "{% if add_generation_prompt %}<|start|>assistant\n\n{% endif %}"
    ),
    # It always appends the prompt for another answer.
    "llama3 with prompt": (
        "{% for m in messages %}<|start|>{{ m.role }}\n{% if m.role == 'assistant' %}[[{{ m.content }}<|end|>]]"
        "{% else %}{{ m.content }}<|end|>{% endif %}{% endfor %}<|start|>assistant\n{{ '' }}"
    ),
    # The prompt ends with a <think> that the conversation lacks, and user turns have no end token.
    "deepseek": (
        "{{ bos_token }}{% for m in messages %}{% if m.role == 'assistant' %}<|start|>"
        "[[{{ m.content.split('</think>')[-1] }}{{ eos_token }}]]{% else %}<{{ m.role }}>{{ m.content }}{% endif %}"
        "{% endfor %}{% if add_generation_prompt %}<|start|><think>\n{% endif %}"
    ),
    # The system prompt moves to the last question.
    "mistral": (
        "{{ bos_token }}{% set last = messages | selectattr('role', '==', 'user') | list | last %}{% for m in messages"
        " %}{% if m.role == 'assistant' %}[[{{ m.content }}{{ eos_token }}]]{% elif m.role != 'system' %}(INST){% if m"
        " == last and messages[0].role == 'system' %}{{ messages[0].content }}{% endif %}{{ m.content }}(/INST){% endif"
        " %}{% endfor %}"
    ),
}
SPECIAL_TOKENS = ("<s>", "</s>", "<|start|>", "<|end|>")
VOCABULARY_SIZE = 256 + len(SPECIAL_TOKENS)


def get_template(style: str, *, markers: bool = False) -> str:
    start, end = ("{% generation %}", "{% endgeneration %}") if markers else ("", "")
    return TEMPLATES[style].replace("[[", start).replace("]]", end)


def write_tokenizer(directory: Path, template: str | None) -> Path:
    """Write a byte-level tokenizer that adds BOS, and return its directory."""
    symbols = [*SPECIAL_TOKENS, *sorted(pre_tokenizers.ByteLevel.alphabet())]
    tokenizer = Tokenizer(models.BPE({symbol: number for number, symbol in enumerate(symbols)}, []))
    tokenizer.add_special_tokens(list(SPECIAL_TOKENS))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    tokenizer.post_processor = processors.TemplateProcessing(single="<s> $A", special_tokens=[("<s>", 0)])
    directory.mkdir(parents=True, exist_ok=True)
    tokenizer.save(str(directory / "tokenizer.json"))
    settings = {"tokenizer_class": "PreTrainedTokenizerFast", "bos_token": "<s>", "eos_token": "</s>"}
    (directory / "tokenizer_config.json").write_text(json.dumps(settings | {"chat_template": template}))
    return directory


def make_messages(*contents: str, system: str | None = None) -> list[dict[str, str]]:
    """Return a conversation in which the user and the assistant take turns."""
    messages = [{"role": ("user", "assistant")[n % 2], "content": content} for n, content in enumerate(contents)]
    return [{"role": "system", "content": system}, *messages] if system else messages
