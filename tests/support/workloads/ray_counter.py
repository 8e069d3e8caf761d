"""A Ray driver with two roles of actors in each pod. It needs no PyTorch, and it obeys the file `order` in argv[1]."""

import os
import sys
import time
from pathlib import Path
from typing import Any

import ray

DIRECTORY = Path(sys.argv[1])


class Role:
    def work(self, name: str, order: str) -> None:
        file = DIRECTORY / f"{name}-{os.environ['NODE_RANK']}-attempt-{os.environ['CIUIC_ATTEMPT']}"
        Path(f"{file}.partial").write_text(str(os.getpid()))
        Path(f"{file}.partial").replace(file)
        if order == f"raise in {name} {os.environ['NODE_RANK']}":
            raise ValueError("the reward is not a number")


class Trainer(Role):
    def step(self, order: str) -> None:
        sys.modules["ciuic.hook.heartbeats"].heartbeats.count_optimizer_step(self)  # as the hook of an optimizer does
        self.work("trainer", order)


class Rollout(Role):
    def step(self, order: str) -> None:
        self.work("rollout", order)


def start_actor(role: type, node: dict[str, Any], **options: int) -> Any:
    return ray.remote(num_cpus=0, resources={f"node:{node['NodeManagerAddress']}": 0.01}, **options)(role).remote()


def main() -> None:
    ray.init(address="auto", runtime_env={"env_vars": {"RANK": "0", "LOCAL_RANK": "0", "PYTHONPATH": "/opt/megatron"}})
    while len(ray.nodes()) < 2:
        time.sleep(0.2)
    other = next(node for node in ray.nodes() if node["NodeID"] != ray.get_runtime_context().get_node_id())
    actors = [start_actor(Trainer, other), start_actor(Rollout, other, max_restarts=-1, max_task_retries=-1)]
    order_file = DIRECTORY / f"order-{os.environ['CIUIC_ATTEMPT']}"
    order = ""
    while order != "finish":
        order = order_file.read_text() if order_file.exists() else ""
        ray.get([actor.step.remote(order) for actor in actors])
        time.sleep(0.3)


main()
