"""Answers questions with a model or an adapter, from a directory or a hub. `deepseekjob chat` runs this.

The prompts are rendered and tokenized by the code that prepares the training data, and an adapter that was trained with
QLoRA gets a quantized base model again. In a terminal, the questions form a conversation. Each piped line is a
conversation of its own, and standard output then has only the answers.
"""

import argparse
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch
import transformers

from ciuic_api.names import localize_commands
from ciuic_api.terminal import remove_controls
from ciuic_api.training.model import Model
from ciuic_api.training.spec import PromptFormat
from ciuic_api.wire.agent_config import StoreConfig
from ciuic_trainer import stop_request
from ciuic_trainer.engine.device import Device
from ciuic_trainer.errors import ConfigurationError
from ciuic_trainer.model.quantized import FORMAT
from ciuic_trainer.model.weight_files import FIELD, require_complete_files
from ciuic_trainer.preparation.conversation import REASONING_END, REASONING_START, InvalidRecordError
from ciuic_trainer.preparation.encoder import Encoder
from ciuic_trainer.pretrained.adapter import read_provenance
from ciuic_trainer.pretrained.model_files import GENERATION_CONFIG
from ciuic_trainer.pretrained.source import ModelReader, Pretrained
from ciuic_trainer.rank_setup import require_kernels
from ciuic_trainer.storage import S3_SCHEME, RemoteFolder

Message = dict[str, str]


class Chat:
    """A loaded model that answers conversations."""

    def __init__(self, name: str, scratch_dir: Path, options: argparse.Namespace) -> None:
        """Load the model or adapter with this ID or absolute path, and the base of an adapter.

        Raises ConfigurationError.
        """
        reader = ModelReader(scratch_dir, lambda url: RemoteFolder(url, StoreConfig(bucket="", prefix=""), url))
        pretrained = reader.open(Model(pretrained=name))
        directory = (pretrained.adapter or pretrained).directory
        provenance = read_provenance(directory)
        self._options = options
        self._encoder = Encoder.load(
            pretrained.directory,
            prompt_format=provenance.get("promptFormat", PromptFormat.CHAT),
            trust_remote_code=options.trust_remote_code,
        )
        is_quantized = pretrained.adapter is not None and pretrained.adapter.is_quantized
        self._model = _load_model(pretrained, is_quantized=is_quantized, trust_remote_code=options.trust_remote_code)
        if (pretrained.directory / GENERATION_CONFIG).is_file():  # That of an adapter has the stop token of its data.
            self._model.generation_config = transformers.GenerationConfig.from_pretrained(pretrained.directory)
        if pretrained.adapter is not None:
            from peft import PeftModel

            pretrained.adapter.open_weights()
            self._model = PeftModel.from_pretrained(self._model, directory)
        details = [f"step {provenance['step']}"] if "step" in provenance else []
        details.append(f"{'4-bit weights ' if is_quantized else ''}on {self._model.device}")
        self.description = f"{name} ({', '.join(details)})"

    def answer(self, messages: list[Message]) -> str:
        """Print the answer to a conversation while it is generated, and return it. Raises InvalidRecordError."""
        options = self._options
        prompt = torch.tensor([self._encoder.encode_prompt(messages)], device=self._model.device)
        stop_tokens = self._list_stop_tokens()
        sampling: dict[str, Any] = {}
        if options.temperature is not None:
            sampling = {"do_sample": True, "temperature": options.temperature}
        if options.temperature == 0:
            sampling = {"do_sample": False}
        printer = _Printer(self._encoder, stop_tokens)
        printer.write(self._encoder.opened_reasoning)
        tokens = self._model.generate(
            input_ids=prompt,
            attention_mask=torch.ones_like(prompt),
            max_new_tokens=options.max_tokens,
            eos_token_id=stop_tokens,
            pad_token_id=stop_tokens[0],
            use_cache=True,
            streamer=printer,
            **sampling,
        )
        if int(tokens[0, -1]) not in stop_tokens:
            _print_note(f"The answer was cut off after {options.max_tokens} tokens. --max-tokens allows more.")
        return printer.text

    def _list_stop_tokens(self) -> list[int]:
        configured = self._model.generation_config.eos_token_id
        tokens = [configured] if isinstance(configured, int) else list(configured or ())
        if self._encoder.chat is not None and (turn_end := self._encoder.chat.find_stop_token()) is not None:
            tokens.append(turn_end)
        return [self._encoder.end_token, *tokens]


class _Printer:
    """Streams the new text without the stop token. Other special tokens, such as those around reasoning, stay.

    `generate` calls `put` with the prompt and then with each token, and finally `end`.
    """

    def __init__(self, encoder: Encoder, stop_tokens: Sequence[int]) -> None:
        self._decode = encoder.start_decoding()
        self._stop_tokens = stop_tokens
        self._has_prompt = False
        self.text = ""

    def put(self, tokens: torch.Tensor) -> None:
        if self._has_prompt and int(tokens[-1]) not in self._stop_tokens:
            self.write(self._decode(int(tokens[-1])))
        self._has_prompt = True

    def end(self) -> None:
        print(flush=True)

    def write(self, text: str) -> None:
        self.text += text
        print(remove_controls(text), end="", flush=True)


def _load_model(pretrained: Pretrained, *, is_quantized: bool, trust_remote_code: bool) -> Any:
    name = pretrained.spec.pretrained
    assert name is not None
    if name.startswith(S3_SCHEME):
        raise ConfigurationError(
            f"the base model {name} is not on this machine; copy it here, and write its directory as"
            " base_model_name_or_path in adapter_config.json"
        )
    options: dict[str, Any] = {"dtype": torch.float32, "device_map": "cpu"}
    if torch.cuda.is_available():
        device = Device(torch.device("cuda", 0), torch.cuda, "nccl")
        require_kernels(device, is_local=True)
        options = {"dtype": torch.bfloat16 if device.has_bf16 else torch.float16, "device_map": "auto"}
    if is_quantized:
        options["quantization_config"] = transformers.BitsAndBytesConfig(
            load_in_4bit=True,
            bnb_4bit_quant_type=FORMAT,
            bnb_4bit_use_double_quant=True,
            bnb_4bit_compute_dtype=options["dtype"],
        )
    files = pretrained.open_weights()
    require_complete_files(files)
    directory = pretrained.snapshot or name
    try:
        model = transformers.AutoModelForCausalLM.from_pretrained(
            directory, trust_remote_code=trust_remote_code, **options
        )
    except (OSError, ValueError, ImportError) as error:
        raise ConfigurationError(f"transformers cannot load {name}: {' '.join(str(error).split())}") from error
    for layer in model.modules():
        if hasattr(layer, "support_avx512bf16_for_cpu"):  # That kernel computes in bf16, and refuses some shapes.
            layer.support_avx512bf16_for_cpu = False
    return model


def _read_typed_lines() -> Iterator[str]:
    with suppress(ImportError):
        import readline  # noqa: F401 - it gives `input` editing and a history
    with suppress(EOFError):
        while True:
            yield input("> ")
    print()


def _converse(chat: Chat, start: list[Message]) -> None:
    _print_note("Type a question. An empty line starts a new conversation, Ctrl+C ends an answer, and Ctrl+D exits.")
    messages = start
    for line in _read_typed_lines():
        if not line.strip():
            messages = start
            _print_note("This is a new conversation.")
            continue
        asked = [*messages, {"role": "user", "content": line}]
        try:
            answer = chat.answer(asked)
            if REASONING_START not in answer or REASONING_END in answer:  # Otherwise there is no answer to remember.
                messages = [*asked, {"role": "assistant", "content": answer}]
        except KeyboardInterrupt:
            print()
        print()


def _print_note(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("model")
    parser.add_argument("--system")
    parser.add_argument("--temperature", type=float)
    parser.add_argument("--max-tokens", type=int, required=True)
    parser.add_argument("--trust-remote-code", action="store_true")
    options = parser.parse_args(arguments)
    transformers.logging.set_verbosity_error()
    if not sys.stderr.isatty():
        transformers.logging.disable_progress_bar()
    start = [{"role": "system", "content": options.system}] if options.system else []
    try:
        with tempfile.TemporaryDirectory() as scratch, stop_request.exit_at_interrupt():
            chat = Chat(options.model, Path(scratch), options)
        _print_note(f"Loaded {chat.description}.")
        if sys.stdin.isatty():
            _converse(chat, start)
            return
        for line in filter(None, map(str.strip, sys.stdin)):
            chat.answer([*start, {"role": "user", "content": line}])
    except ConfigurationError as error:
        sys.exit(f"error: {localize_commands(str(error).removeprefix(f'{FIELD}: '))}")
    except InvalidRecordError as error:
        sys.exit(f"error: the conversation {error}")
    except torch.OutOfMemoryError:
        sys.exit("error: the GPU has run out of memory; free it, or use the CPU with `export CUDA_VISIBLE_DEVICES=`")
    except KeyboardInterrupt:
        sys.exit(130)
    except BrokenPipeError:
        sys.stderr.close()


if __name__ == "__main__":
    main()
