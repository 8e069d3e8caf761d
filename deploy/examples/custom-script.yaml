# Runs a custom script instead of the built-in trainer. Scripts written for torchrun work unchanged: RANK, WORLD_SIZE,
# LOCAL_RANK, MASTER_ADDR and MASTER_PORT are set. This example targets the local cluster. On other clusters, set
# spec.image.
#
#   kubectl apply -f deploy/examples/custom-script.yaml
#   kubectl deepseek logs custom-script --rank 0 --follow
apiVersion: v1
kind: ConfigMap
metadata:
  name: custom-script
data:
  train.py: |
    """Train a linear regression model with plain PyTorch DDP."""
    import os
    import pathlib
    import time

    import torch
    import torch.distributed as dist
    from torch.nn.parallel import DistributedDataParallel

    STEPS = 300
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    torch.manual_seed(0)
    true_weights = torch.randn(8, 1)
    model = torch.nn.Linear(8, 1)

    # The operator restarts a failed script, but the script must restore its own state. Rank 0 saves it in /cache, which
    # survives process restarts. An EmptyDir cache is deleted with its pod, so use a shared volume or S3 to survive pod
    # loss. The other ranks receive the step by broadcast and the parameters from DDP.
    saved = pathlib.Path(os.environ.get("CIUIC_CACHE_DIR", "."), "state.pt")
    first = torch.tensor([0])
    if rank == 0 and saved.exists():
        state = torch.load(saved)
        model.load_state_dict(state["model"])
        first[0] = state["step"]
    dist.broadcast(first, 0)
    if rank == 0:
        print(f"starting at step {int(first)}", flush=True)
    model = DistributedDataParallel(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)

    for step in range(int(first) + 1, STEPS + 1):
        generator = torch.Generator().manual_seed(step * 1000 + rank)
        x = torch.randn(32, 8, generator=generator)
        loss = torch.nn.functional.mse_loss(model(x), x @ true_weights)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        if rank == 0 and step % 10 == 0:
            torch.save({"step": step, "model": model.module.state_dict()}, saved.with_suffix(".new"))
            saved.with_suffix(".new").rename(saved)
            print(f"step {step} loss {loss.item():.6f}", flush=True)
        time.sleep(0.1)
    dist.destroy_process_group()
---
apiVersion: ciuic.io/v1alpha1
kind: DeepSeekJob
metadata:
  name: custom-script
  labels:
    ciuic.io/watchdog: "true"
spec:
  nodes: 2
  accelerator: cpu
  command: [python, /scripts/train.py]
  cache:
    medium: EmptyDir
    size: 64Mi
  podTemplate:
    spec:
      volumes:
        - name: scripts
          configMap:
            name: custom-script
      containers:
        - name: trainer
          env:
            - name: OMP_NUM_THREADS
              value: "1"
          volumeMounts:
            - name: scripts
              mountPath: /scripts
          resources:
            requests:
              cpu: 200m
              memory: 512Mi
            limits:
              memory: 2Gi
