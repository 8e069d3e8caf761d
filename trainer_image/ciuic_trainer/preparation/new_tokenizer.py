"""Trains a tokenizer for text that comes without a model."""

from collections.abc import Iterator, Sequence
from pathlib import Path

from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers

from ciuic_api.data_files import TOKEN_SUFFIXES, split_suffixes
from ciuic_trainer.data.dataset import Split
from ciuic_trainer.errors import ConfigurationError

from .builder import BuildOptions, Invalid, build_dataset, read_examples, write_manifest
from .encoder import END_TOKEN, Encoder
from .examples import Text
from .omissions import Omissions
from .raw_files import RawFile, find_local_files
from .readers import OnRead

DEFAULT_VOCABULARY = 1024


def train_tokenizer(
    files: Sequence[RawFile], options: BuildOptions, on_read: OnRead, vocabulary: int, end_token: str
) -> Encoder:
    """Train a byte-level BPE tokenizer on the training split."""
    remedy = "pass the model's directory with --tokenizer"
    if any(split_suffixes(file.name)[0] in TOKEN_SUFFIXES for file in files):
        raise ConfigurationError(f"token files need the tokenizer that created them; {remedy}")
    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    trainer = trainers.BpeTrainer(
        vocab_size=vocabulary,
        special_tokens=[end_token],
        initial_alphabet=sorted(pre_tokenizers.ByteLevel.alphabet()),
        show_progress=False,
    )

    def read_texts() -> Iterator[str]:
        examples = read_examples(files, options, on_read, Omissions())
        valid = (located for located in examples if not isinstance(located[1], Invalid))  # Encoding reports the others.
        for number, (location, example) in enumerate(valid):
            if not isinstance(example, Text):
                raise ConfigurationError(f"{location} is a conversation, which needs a model's tokenizer; {remedy}")
            if options.choose_split(number) is Split.TRAIN:
                yield example.text.encode(errors="replace").decode()  # Encoding reports invalid Unicode later.

    tokenizer.train_from_iterator(read_texts(), trainer=trainer)
    return Encoder(tokenizer, end_token, flags_text=False)


def write_sample_dataset(directory: Path) -> None:
    """Tokenize the language reference that comes with Python, for machines that lack the image's sample text."""
    from pydoc_data.topics import topics

    text = directory / "sample.txt"
    text.write_text("\n".join(topics.values()), encoding="utf-8")
    files = find_local_files(str(text))
    encoder = train_tokenizer(files, BuildOptions(), lambda _: None, DEFAULT_VOCABULARY, END_TOKEN)
    write_manifest(directory, build_dataset(files, encoder, directory, BuildOptions(), lambda _: None))
    text.unlink()
