"""Real training frameworks on the simulated GPUs, with the workarounds that they need here."""

import hashlib
import json
import random
import shutil
import subprocess
import sys
import sysconfig
from dataclasses import dataclass
from pathlib import Path

from tests.support import environments, simulated_gpus
from tests.support.needs import require
from tools.host import Need
from tools.localcluster import locking, packages
from tools.localcluster.layout import Layout
from tools.python_environment import REQUIREMENTS, cache_directory, run_uv

SCRIPTS = Path(__file__).with_name("scripts")
TINY_GPT = """
    --num-layers 2 --hidden-size 64 --num-attention-heads 4 --seq-length 32 --max-position-embeddings 32
    --micro-batch-size 2 --global-batch-size 8 --lr 1e-3 --bf16 --use-distributed-optimizer --ckpt-format torch_dist
    --mock-data --tokenizer-type NullTokenizer --vocab-size 256 --num-workers 0
    --eval-iters 0 --eval-interval 1000 --log-interval 1
"""
WITHOUT_FUSED_KERNELS = """
    --transformer-impl local --no-persist-layer-norm --no-gradient-accumulation-fusion --no-masked-softmax-fusion
    --no-bias-gelu-fusion --no-bias-dropout-fusion --no-rope-fusion
"""
ASYNCHRONOUS_SAVES = ("--async-save", "--use-persistent-ckpt-worker", "--async-ckpt-use-cpu-shm")
"""Without the last flag, Megatron passes tensors to its writer through CUDA IPC, which is not simulated."""


@dataclass(frozen=True)
class Program:
    """A training script. Start it with `<python> -m torch.distributed.run ... <arguments>`."""

    python: Path
    arguments: tuple[str, ...]
    variables: dict[str, str]


def install_megatron() -> Path:
    """Return a directory with the packages of requirements/third-party/megatron.txt, for the PYTHONPATH.

    The wheels are for Python 3.12, but they run on the project's Python once their one necessary extension is rebuilt.
    That saves a second copy of PyTorch.
    """
    layout = Layout.from_environment()
    lock_file = REQUIREMENTS / "third-party/megatron.txt"
    target = cache_directory() / f"megatron-{hashlib.sha256(lock_file.read_bytes()).hexdigest()[:12]}"
    datasets = target / "megatron/core/datasets"
    with locking.exclusive(layout, "megatron.lock"):
        if not (datasets / "Makefile").exists():
            shutil.rmtree(target, ignore_errors=True)
            platform = [
                "--python-version=3.12",
                "--python-platform=x86_64-manylinux_2_39",
                f"--python={sys.executable}",
            ]
            source = ["--no-deps", "--require-hashes", f"--requirements={lock_file}"]
            run_uv("install Megatron", "pip", "install", f"--target={target}", *platform, *source)
            require(Need.COMPILER)
            packages.ensure(layout, {"g++": "g++"})
            headers = [f"-I{target}/pybind11/include", f"-I{sysconfig.get_path('include')}"]
            files = [str(datasets / "helpers.cpp"), "-o", str(datasets / "helpers_cpp.so")]
            subprocess.run(["g++", "-shared", "-fPIC", "-std=c++17", *headers, *files], check=True)
            (datasets / "Makefile").write_text("all:\n")  # Megatron runs make here, but the wheel has no Makefile.
    return target


def prepare_megatron(directory: Path) -> Program:
    """Return Megatron's `pretrain` with a tiny GPT. Add `--train-iters` and the checkpoint flags to its arguments."""
    variables = simulated_gpus.build_variables(directory / "nccl")
    variables["PYTHONPATH"] += f":{install_megatron()}"
    arguments = (str(SCRIPTS / "pretrain_gpt.py"), *TINY_GPT.split(), *WITHOUT_FUSED_KERNELS.split())
    return Program(Path(sys.executable), arguments, variables | {"CUDA_DEVICE_MAX_CONNECTIONS": "1"})


def prepare_swift(directory: Path) -> Program:
    """Return the trainer of ms-swift's `megatron sft` with a tiny GPT. Add the output directory to its arguments."""
    python = environments.install("ms-swift", sys.executable) / "bin/python"
    return Program(python, (str(SCRIPTS / "swift_sft.py"),), prepare_megatron(directory).variables)


def prepare_bridge(directory: Path) -> Program:
    """Return Megatron-Bridge's `pretrain` with a tiny GPT.

    Add settings such as `train.train_iters=6` to its arguments.
    """
    python = environments.install("megatron-bridge", sys.executable) / "bin/python"
    return Program(python, (str(SCRIPTS / "pretrain_bridge.py"),), prepare_megatron(directory).variables)


def prepare_torchtitan(directory: Path) -> Program:
    """Return torchtitan with its Llama debug model and FSDP2. Add `--output-dir` to its arguments.

    The variables STEPS, SAVE_INTERVAL and ASYNC_MODE configure it.
    """
    _write_text_assets(directory / "assets")
    # On an H800, torchtitan requires FlashAttention 3.
    variables = simulated_gpus.build_variables(directory / "nccl", capability=simulated_gpus.A100)
    variables["PYTHONPATH"] += f":{SCRIPTS}"
    variables |= {"ASSETS": str(directory / "assets"), "HF_HOME": str(directory / "hf"), "HF_HUB_OFFLINE": "1"}
    arguments = ("-m", "torchtitan.train", "--module", "tiny_llama", "--config", "tiny_llama")
    return Program(environments.install("torchtitan", sys.executable) / "bin/python", arguments, variables)


def _write_text_assets(directory: Path) -> None:
    """Write the tokenizer and the documents that the debug recipe reads. The wheel does not have them."""
    from tokenizers import Tokenizer, models, pre_tokenizers

    tokenizer_dir = directory / "tests/assets/tokenizer"
    data_dir = directory / "tests/assets/c4_test"
    tokenizer_dir.mkdir(parents=True, exist_ok=True)
    data_dir.mkdir(exist_ok=True)
    special = ["<s>", "</s>"]
    words = [f"w{number}" for number in range(200)]
    tokenizer = Tokenizer(models.WordLevel({word: number for number, word in enumerate(special + words)}, words[0]))
    tokenizer.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    tokenizer.add_special_tokens(special)
    tokenizer.save(str(tokenizer_dir / "tokenizer.json"))
    (tokenizer_dir / "tokenizer_config.json").write_text(json.dumps({"bos_token": "<s>", "eos_token": "</s>"}))
    generator = random.Random(0)
    lines = [json.dumps({"text": " ".join(generator.choices(words, k=40))}) + "\n" for _ in range(500)]
    (data_dir / "data.json").write_text("".join(lines))
