"""Lets the pods of a job download a model from a hub once in total, instead of once each.

Every rank needs a part of every tensor. Requesting those byte ranges from the hub would take millions of requests for a
large model. Each pod therefore downloads some of the files, and sends the other ranks their parts through the process
group.
"""

from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import torch
import torch.distributed

from ciuic import progress
from ciuic.ipc.rank_env import RankEnv
from ciuic_api.training.model import MODELSCOPE_SCHEME
from ciuic_trainer.disk_space import DiskNeed, describe_shortage
from ciuic_trainer.errors import ResourceError
from ciuic_trainer.model.weight_files import (
    BATCH_BYTES,
    FIELD,
    LocalWeightFiles,
    WeightFiles,
    split_batches,
)
from ciuic_trainer.storage import ObjectRange

from . import hub

ROUND_BYTES = 1024**3
"""The size of the batches of all ranks together, because one pod may have to send all of them."""


def open_hub_weights(model_id: str, directory: Path, names: list[str], env: RankEnv) -> WeightFiles:
    """Download this pod's share of the weights into the model's `directory`. All ranks must call this.

    Raises ConfigurationError.
    """
    if env.local_rank == 0 and (shortage := describe_shortage([plan_download(model_id, directory, names, env)])):
        raise ResourceError(shortage)
    torch.distributed.barrier()  # The downloads of other ranks would lower the free space during the check.

    def download(own_names: list[str]) -> WeightFiles:
        hub.download_weights(model_id, directory, own_names, progress.heartbeat)
        return LocalWeightFiles(model_id, directory, own_names)

    if env.world_size == env.local_world_size:
        return download(names)
    return SharedWeightFiles(model_id, names, env, download)


def plan_download(model_id: str, directory: Path, names: Sequence[str], env: RankEnv) -> DiskNeed:
    """Return the room that this pod's share of the weights still needs. Raises ConfigurationError."""
    own_names = names[env.rank // env.local_world_size :: env.world_size // env.local_world_size]
    remedy = "set spec.cache to a larger disk, or copy the model to a volume or S3"
    if env.is_local:
        variable = "MODELSCOPE_CACHE" if model_id.startswith(MODELSCOPE_SCHEME) else "HF_HOME"
        remedy = f"download to a larger disk with `export {variable}=DIRECTORY`"
    missing_bytes = hub.count_missing_bytes(model_id, directory, own_names)
    return DiskNeed(directory.parents[2], missing_bytes, f"the weights of {model_id}", remedy)


class SharedWeightFiles:
    """Weight files that are spread over the pods. All ranks must call `read` together, and consume its whole result."""

    def __init__(self, name: str, names: list[str], env: RankEnv, download: Callable[[list[str]], WeightFiles]) -> None:
        self.name = name
        self.names = names
        self._world_size = env.world_size
        self._numbers = {file: number for number, file in enumerate(names)}
        leaders = range(0, env.world_size, env.local_world_size)
        self._owners = {file: leaders[number % len(leaders)] for file, number in self._numbers.items()}
        self._local = download([file for file in names if self._owners[file] == env.rank])
        accelerator = None if torch.distributed.get_backend() == "gloo" else torch.accelerator.current_accelerator()
        self._device = accelerator or torch.device("cpu")

    def read(self, pieces: Sequence[ObjectRange]) -> Iterator[memoryview]:
        batches = list(split_batches(pieces, min(BATCH_BYTES, ROUND_BYTES // self._world_size)))
        rounds = torch.tensor(len(batches), device=self._device)
        torch.distributed.all_reduce(rounds, op=torch.distributed.ReduceOp.MAX)
        # The idle rounds come first, so that no collective follows a rank's last piece.
        for _ in range(int(rounds) - len(batches)):
            self._exchange([])
        return (content for batch in batches for content in self._exchange(batch))

    def _exchange(self, batch: list[ObjectRange]) -> list[memoryview]:
        """Return the content of this rank's pieces, and serve those that the other ranks request."""
        progress.heartbeat()
        by_owner: list[list[ObjectRange]] = [[] for _ in range(self._world_size)]
        for piece in batch:
            by_owner[self._owners[piece.file]].append(piece)
        requests = self._send(
            [
                torch.tensor([(self._numbers[file], start, end) for file, start, end in pieces], dtype=torch.int64)
                for pieces in by_owner
            ]
        )
        answers = self._send([self._serve(request) for request in requests])
        contents: dict[ObjectRange, memoryview] = {}
        for pieces, answer in zip(by_owner, answers, strict=True):
            parts = answer.split_with_sizes([piece.size_bytes for piece in pieces])
            contents |= {piece: part.clone().numpy().data for piece, part in zip(pieces, parts, strict=True)}
        return [contents[piece] for piece in batch]

    def _serve(self, request: torch.Tensor) -> torch.Tensor:
        pieces = [ObjectRange(self.names[number], start, end) for number, start, end in request.view(-1, 3).tolist()]
        data = bytearray().join(self._local.read(pieces))
        if len(data) != sum(piece.size_bytes for piece in pieces):
            raise ResourceError(f"{FIELD}: a weight file of {self.name} is truncated; remove it from the cache")
        return torch.frombuffer(data, dtype=torch.uint8) if data else torch.empty(0, dtype=torch.uint8)

    def _send(self, outgoing: list[torch.Tensor]) -> Sequence[torch.Tensor]:
        """Send one tensor to each rank, and return the flat tensor that each rank has sent to this one."""
        sizes = [tensor.numel() for tensor in outgoing]
        incoming_sizes = torch.empty(len(sizes), dtype=torch.int64, device=self._device)
        torch.distributed.all_to_all_single(incoming_sizes, torch.tensor(sizes, device=self._device))
        expected = incoming_sizes.tolist()
        sent = torch.cat([tensor.flatten() for tensor in outgoing]).to(self._device)
        received = sent.new_empty(sum(expected))
        torch.distributed.all_to_all_single(received, sent, expected, sizes)
        return received.cpu().split_with_sizes(expected)
