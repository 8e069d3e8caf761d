# Runs a custom script instead of the built-in trainer. Scripts written for torchrun work unchanged: RANK, WORLD_SIZE,
# LOCAL_RANK, MASTER_ADDR and MASTER_PORT are set.
# The job uses the default store of its namespace, as in the demo. Without one, set checkpoint.path.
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

    STEPS = int(os.environ["STEPS"])
    device = torch.accelerator.current_accelerator(check_available=True) or torch.device("cpu")
    if device.type != "cpu":
        torch.accelerator.set_device_index(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group(dist.get_default_backend_for_device(device))
    rank = dist.get_rank()
    torch.manual_seed(0)
    true_weights = torch.randn(8, 1).to(device)
    model = torch.nn.Linear(8, 1).to(device)

    # After a failure, the agent restores the newest complete checkpoint on every pod and passes its path to the script.
    first = 0
    if resume_from := os.environ.get("CIUIC_RESUME_FROM"):
        state = torch.load(pathlib.Path(resume_from, "state.pt"), map_location="cpu")
        model.load_state_dict(state["model"])
        first = state["step"]
    if rank == 0:
        print(f"starting at step {first}", flush=True)
    model = DistributedDataParallel(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)

    for step in range(first + 1, STEPS + 1):
        generator = torch.Generator().manual_seed(step * 1000 + rank)
        x = torch.randn(32, 8, generator=generator).to(device)
        loss = torch.nn.functional.mse_loss(model(x), x @ true_weights)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        if rank == 0 and step % 50 == 0:
            checkpoint = pathlib.Path(f"/output/step-{step}")
            checkpoint.mkdir(parents=True, exist_ok=True)
            torch.save({"step": step, "model": model.module.state_dict()}, checkpoint / "state.pt")
            (checkpoint / ".complete").touch()  # This marker tells the agent to upload the checkpoint.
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
  accelerator: cpu # nvidia for GPUs
  command: [python, /scripts/train.py]
  checkpoint:
    directory: /output # where the script saves
  env:
    - name: STEPS
      value: "30000" # about an hour
    - name: OMP_NUM_THREADS
      value: "1"
  resources:
    requests:
      cpu: 200m
      memory: 512Mi
    limits:
      memory: 2Gi
  podTemplate:
    spec:
      volumes:
        - name: scripts
          configMap:
            name: custom-script
      containers:
        - name: trainer
          volumeMounts:
            - name: scripts
              mountPath: /scripts
