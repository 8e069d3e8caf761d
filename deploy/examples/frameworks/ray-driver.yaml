# A Ray driver with one training actor in each pod. It imports nothing of ours. See docs/guides/ray.md.
apiVersion: v1
kind: ConfigMap
metadata:
  name: ray-driver
data:
  driver.py: |
    import argparse
    from pathlib import Path

    import ray
    from ray.util.placement_group import placement_group
    from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

    parser = argparse.ArgumentParser()
    parser.add_argument("--steps", type=int, default=1000)
    parser.add_argument("--save-steps", type=int, default=100)
    arguments = parser.parse_args()
    output = Path("/tmp/output")


    @ray.remote(num_cpus=1)
    class Learner:
        def find_address(self):
            import socket

            with socket.create_server(("", 0)) as server:
                return f"tcp://{ray.util.get_node_ip_address()}:{server.getsockname()[1]}"

        def start(self, address, rank, world_size, step):
            import torch

            self.device = torch.accelerator.current_accelerator(check_available=True) or torch.device("cpu")
            backend = torch.distributed.get_default_backend_for_device(self.device)
            torch.distributed.init_process_group(backend, address, rank=rank, world_size=world_size)
            torch.manual_seed(0)
            self.rank = rank
            self.model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 1).to(self.device))
            self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=0.01)
            if step:
                state = torch.load(output / f"step-{step}/rank-{rank}.pt")
                self.model.load_state_dict(state["model"])
                self.optimizer.load_state_dict(state["optimizer"])

        def train(self, step):
            import torch

            inputs = torch.randn(16, 8, generator=torch.Generator().manual_seed(1000 * step + self.rank)).to(self.device)
            loss = (self.model(inputs) - inputs.sum(1, keepdim=True)).square().mean()
            self.optimizer.zero_grad()
            loss.backward()
            self.optimizer.step()
            return loss.item()

        def save(self, step):
            import torch

            (output / f"step-{step}").mkdir(parents=True, exist_ok=True)
            state = {"model": self.model.state_dict(), "optimizer": self.optimizer.state_dict()}
            torch.save(state, output / f"step-{step}/rank-{self.rank}.pt")


    ray.init()
    size = len(ray.nodes())
    gpus = 1 if "GPU" in ray.cluster_resources() else 0
    strategy = PlacementGroupSchedulingStrategy(placement_group([{"CPU": 1, "GPU": gpus}] * size, strategy="STRICT_SPREAD"))
    learners = [Learner.options(num_gpus=gpus, scheduling_strategy=strategy).remote() for _ in range(size)]
    address = ray.get(learners[0].find_address.remote())
    first = int((output / "latest").read_text()) if (output / "latest").exists() else 0
    ray.get([learner.start.remote(address, rank, size, first) for rank, learner in enumerate(learners)])
    for step in range(first + 1, arguments.steps + 1):
        print(step, ray.get([learner.train.remote(step) for learner in learners]))
        if step % arguments.save_steps == 0:
            ray.get([learner.save.remote(step) for learner in learners])
            (output / "latest").write_text(str(step))
---
apiVersion: ciuic.io/v1alpha1
kind: DeepSeekJob
metadata:
  name: ray-driver
  labels:
    ciuic.io/watchdog: "true"
spec:
  nodes: 2
  accelerator: cpu # nvidia for GPUs
  image: registry.example.com/ml/ray:1.0
  launchMode: Ray
  command: [python, /scripts/driver.py]
  checkpoint:
    path: s3://my-bucket/checkpoints
    secretName: s3-credentials
    directory: /tmp/output
  podTemplate:
    spec:
      containers:
        - name: trainer
          volumeMounts:
            - name: scripts
              mountPath: /scripts
      volumes:
        - name: scripts
          configMap:
            name: ray-driver
