"""Runs a real GRPO loop of verl in a Ray actor, with its real configuration, data loader, saves and loads.

verl's workers and inference servers need GPUs, so they are imitated: one actor in each pod trains a tiny policy and
writes files with the names of verl's FSDP checkpoints. Usage: `verl_trainer.py NODE_RANK OVERRIDE...`, where NODE_RANK
selects the pod of the trainer. `trainer.use_v1` selects the default trainer, with a real TransferQueue, or the legacy
one.
"""

import os
import sys
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import ray

TOKENS = RESPONSES = 4


class Worker:
    def __init__(self, rank: int) -> None:
        import torch

        self.rank = rank
        self.weights = torch.nn.Parameter(torch.zeros(TOKENS))
        self.optimizer = torch.optim.Adam([self.weights], lr=0.05)

    def update(self, advantages: list[float]) -> float:
        import torch

        loss = (self.weights - self.weights.new_tensor(advantages[:TOKENS]) - self.rank).square().mean()
        self.weights.grad = torch.autograd.grad(loss, self.weights)[0]
        self.optimizer.step()
        return loss.item()

    def save(self, directory: str) -> None:
        import torch

        Path(directory).mkdir(parents=True, exist_ok=True)
        torch.save(self.weights.data, f"{directory}/model_world_size_2_rank_{self.rank}.pt")
        torch.save(self.optimizer.state_dict(), f"{directory}/optim_world_size_2_rank_{self.rank}.pt")

    def load(self, directory: str) -> None:
        import torch

        self.weights.data = torch.load(f"{directory}/model_world_size_2_rank_{self.rank}.pt")
        self.optimizer.load_state_dict(torch.load(f"{directory}/optim_world_size_2_rank_{self.rank}.pt"))


class WorkerGroup:
    def __init__(self, workers: list[Any]) -> None:
        self.workers = workers

    def save_checkpoint(self, directory: str, *_args: Any, **_kwargs: Any) -> None:
        ray.get([worker.save.remote(directory) for worker in self.workers])

    def load_checkpoint(self, local_path: str, **_kwargs: Any) -> None:
        ray.get([worker.load.remote(local_path) for worker in self.workers])


class AgentLoops:
    """Puts the finished responses to each prompt into the TransferQueue."""

    def generate_sequences(self, prompts: Any) -> None:
        import torch
        import transfer_queue
        from verl.utils.tensordict_utils import list_of_dict_to_tensordict

        step = prompts["global_steps"]
        ones = torch.ones(TOKENS, dtype=torch.long)
        tag = {"status": "success", "prompt_len": TOKENS, "response_len": TOKENS, "seq_len": 2 * TOKENS}
        tag |= dict.fromkeys(("global_steps", "min_global_steps", "max_global_steps"), step)
        for uid, seed in zip(prompts["uid"], prompts["seed"], strict=True):
            shared = {"uid": uid, "num_turns": 1, "prompts": ones, "responses": ones, "response_mask": ones}
            scores = [torch.sin(ones * (seed + 1) * (number + 1)) for number in range(RESPONSES)]
            fields = list_of_dict_to_tensordict([{**shared, "rm_scores": score} for score in scores])
            keys = [f"{uid}_{number}_0" for number in range(RESPONSES)]
            transfer_queue.kv_batch_put(keys=keys, partition_id="train", fields=fields, tags=[tag] * RESPONSES)
            transfer_queue.kv_put(key=uid, partition_id="train", tag={"status": "finished"})


class TaskRunner:
    def run(self, workers: list[Any], overrides: list[str]) -> None:
        import hydra
        import torch

        with hydra.initialize_config_module("verl.trainer.config", version_base=None):
            config = hydra.compose("ppo_trainer", [*DEFAULTS, *overrides])
        dataset = [{"dummy": torch.zeros(1), "raw_prompt": "?", "seed": seed} for seed in range(1000)]
        fit = self.fit_default_trainer if config.trainer.use_v1 else self.fit_legacy_trainer
        fit(config, dataset, workers)

    def fit_default_trainer(self, config: Any, dataset: Any, workers: list[Any]) -> None:
        import transfer_queue
        from verl.trainer.ppo.v1 import get_trainer_cls, trainer_base

        class Trainer(get_trainer_cls(config.trainer.v1.trainer_mode)):  # type: ignore[misc]
            def _setup(self) -> None:
                self.tokenizer = self.processor = None
                with patch.object(trainer_base, "create_rl_dataset", return_value=dataset):
                    self._init_dataloader()
                self._init_dump_executor()
                self.resource_pool_manager = Mock(get_n_gpus=lambda: len(workers))
                self.actor_rollout_wg = WorkerGroup(workers)
                self.checkpoint_manager = Mock()
                self.reward_loop_manager = Mock()
                self.llm_server_manager = Mock()
                self._load_checkpoint()

            def _balance_batch(self, batch: Any, metrics: Any) -> Any:
                return batch

            _compute_old_log_prob = _balance_batch

            def _update_actor(self, batch: Any, metrics: dict[str, float]) -> Any:
                data = transfer_queue.kv_batch_get(keys=batch.keys, partition_id="train", select_fields=["advantages"])
                advantages = sorted(row[0].item() for row in data["advantages"])  # The keys are random.
                metrics["actor/pg_loss"] = sum(ray.get([worker.update.remote(advantages) for worker in workers]))
                return batch

        config.transfer_queue.enable = True
        transfer_queue.init(config.transfer_queue)
        trainer = Trainer(config)
        trainer.init()
        trainer.fit(AgentLoops())

    def fit_legacy_trainer(self, config: Any, dataset: Any, workers: list[Any]) -> None:
        import numpy as np
        import torch
        from verl import DataProto
        from verl.trainer.ppo.ray_trainer import RayPPOTrainer, Role
        from verl.utils.dataset.rl_dataset import collate_fn

        def generate(prompts: Any) -> Any:
            count = len(prompts)
            seeds = prompts.non_tensor_batch["seed"].astype(float)
            mask = torch.ones(count, 2 * TOKENS, dtype=torch.long)
            scores = torch.tensor(np.sin(np.outer(seeds + 1, np.arange(count) + 1)).diagonal().copy()).float()
            tensors = {"prompts": mask[:, :TOKENS], "responses": mask[:, TOKENS:], "attention_mask": mask}
            tensors["rm_scores"] = scores[:, None].repeat(1, TOKENS)
            others = {"multi_modal_inputs": np.array([{}] * count)}
            return DataProto.from_dict(tensors, others, meta_info={"timing": {}})

        class Trainer(RayPPOTrainer):  # type: ignore[misc]
            def _compute_old_log_prob(self, batch: Any) -> tuple[Any, float]:
                zeros = torch.zeros(len(batch), TOKENS)
                return DataProto.from_dict({"old_log_probs": zeros, "entropys": zeros}), 0.0

            def _update_actor(self, batch: Any) -> Any:
                advantages = batch.batch["advantages"][:, 0].tolist()
                losses = ray.get([worker.update.remote(advantages) for worker in workers])
                return DataProto(meta_info={"metrics": {"actor/pg_loss": losses}})

        pools = Mock(get_n_gpus=lambda: len(workers))
        trainer = Trainer(
            config,
            None,
            {Role.ActorRollout: Worker},
            pools,
            train_dataset=dataset,
            val_dataset=dataset,
            collate_fn=collate_fn,
        )
        trainer.actor_rollout_wg = WorkerGroup(workers)
        trainer.checkpoint_manager = Mock()
        trainer.async_rollout_manager = Mock(generate_sequences=generate)
        trainer.fit()


DEFAULTS = (
    "algorithm.adv_estimator=grpo",
    f"actor_rollout_ref.rollout.n={RESPONSES}",
    "actor_rollout_ref.rollout.name=vllm",
    "data.train_batch_size=2",
    "data.dataloader_num_workers=0",
    "data.seed=1",
    "trainer.logger=[]",
    "trainer.val_before_train=false",
    "trainer.balance_batch=false",
    "transfer_queue.backend.SimpleStorage.num_data_storage_units=1",
)


def start_actor(role: type, address: str, *args: Any) -> Any:
    return ray.remote(num_cpus=0, resources={f"node:{address}": 0.01})(role).remote(*args)


def main() -> None:
    ray.init()
    addresses = [node["NodeManagerAddress"] for node in ray.nodes()]
    addresses.sort(key=lambda address: address != os.environ["MASTER_ADDR"])
    # Ray may place a rank in another pod after a restart, and here it always does.
    shift = int(os.environ["CIUIC_ATTEMPT"])
    workers = [start_actor(Worker, addresses[(rank + shift) % 2], rank) for rank in range(2)]
    runner = start_actor(TaskRunner, addresses[int(sys.argv[1])])
    ray.get(runner.run.remote(workers, sys.argv[2:]))


if __name__ == "__main__":
    main()
