# A custom script that uses Hugging Face Accelerate with DeepSpeed ZeRO-3. It saves with `save_state`, and after a failure
# it loads the checkpoint that the job has restored.
# The job uses the default store of its namespace, as in the demo. Without one, set checkpoint.path.
#
# The image that `make demo PODS=1` builds has no precompiled DeepSpeed ops. With it, the ranks compile one for a few minutes
# before the first step. `make images` builds an image that has the op.
#
#   kubectl apply -f deploy/examples/accelerate.yaml
#   kubectl deepseek logs accelerate --rank 0 --follow
apiVersion: v1
kind: ConfigMap
metadata:
  name: accelerate
data:
  train.py: |
    """Train a small DeepSeek-V3 model on the Python documentation."""
    import os
    import pydoc_data.topics
    import sys

    import torch
    from accelerate import Accelerator, DeepSpeedPlugin, InitProcessGroupKwargs
    from transformers import AutoModelForCausalLM, DeepseekV3Config, get_cosine_schedule_with_warmup

    STEPS, SAVE_STEPS, OUTPUT = int(sys.argv[1]), int(sys.argv[2]), sys.argv[3]
    SAMPLES, LENGTH = 4, 128
    ZERO_3 = {
        "train_micro_batch_size_per_gpu": SAMPLES,
        "gradient_accumulation_steps": 1,
        "gradient_clipping": 1.0,
        "zero_optimization": {"stage": 3},
        "checkpoint": {"use_node_local_storage": True},  # Each pod saves to its own disk.
    }

    # A model that is created before the Accelerator is fully initialized on each rank and then partitioned. If it does
    # not fit in one rank's memory, create it after the Accelerator with from_pretrained.
    torch.manual_seed(0)
    model = AutoModelForCausalLM.from_config(DeepseekV3Config(
        vocab_size=256, hidden_size=64, intermediate_size=128, moe_intermediate_size=32, num_hidden_layers=2,
        first_k_dense_replace=1, n_routed_experts=8, num_experts_per_tok=2, n_group=1, topk_group=1, num_attention_heads=2,
        num_key_value_heads=2, q_lora_rank=None, kv_lora_rank=32, qk_rope_head_dim=16, qk_nope_head_dim=16, v_head_dim=32,
        num_mtp_layers=0, pad_token_id=None, use_cache=False,
    ))
    model.activation_checkpointing_enable()
    device = torch.accelerator.current_accelerator(check_available=True) or torch.device("cpu")
    accelerator = Accelerator(
        deepspeed_plugin=DeepSpeedPlugin(hf_ds_config=ZERO_3),
        # On CPUs, each rank would run as a single process without a backend. Accelerate's `cpu` option would silently
        # disable DeepSpeed.
        kwargs_handlers=[InitProcessGroupKwargs(backend=torch.distributed.get_default_backend_for_device(device))],
    )
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)
    scheduler = get_cosine_schedule_with_warmup(optimizer, 10, STEPS)
    engine, optimizer = accelerator.prepare(model, optimizer)
    parameters = list(engine.parameters())
    local, total = sum(p.ds_tensor.numel() for p in parameters), sum(p.ds_numel for p in parameters)
    print(f"ZeRO stage {engine.zero_optimization_stage()}: this rank holds {local} of {total} parameters", flush=True)

    text = torch.tensor(list("\n".join(pydoc_data.topics.topics.values()).encode()))
    accelerator.register_for_checkpointing(scheduler)
    if resume_from := os.environ.get("CIUIC_RESUME_FROM"):
        accelerator.load_state(resume_from)
    completed = scheduler.last_epoch
    for step in range(completed + 1, STEPS + 1):
        generator = torch.Generator().manual_seed(step * accelerator.num_processes + accelerator.process_index)
        starts = torch.randint(len(text) - LENGTH, (SAMPLES, 1), generator=generator)
        tokens = text[starts + torch.arange(LENGTH)].to(accelerator.device)
        loss = engine(input_ids=tokens, labels=tokens).loss
        accelerator.backward(loss)  # With DeepSpeed, this also runs the optimizer step.
        scheduler.step()
        loss = accelerator.reduce(loss.detach(), "mean").item()
        accelerator.print(f"step {step} loss {loss:.6f}", flush=True)
        if step % SAVE_STEPS == 0:
            accelerator.save_state(f"{OUTPUT}/step-{step}")
---
apiVersion: ciuic.io/v1alpha1
kind: DeepSeekJob
metadata:
  name: accelerate
  labels:
    ciuic.io/watchdog: "true"
spec:
  nodes: 2
  accelerator: cpu # nvidia for GPUs
  command: [python, /scripts/train.py, "300", "50", /tmp/output]
  env:
    - name: OMP_NUM_THREADS
      value: "1"
  resources:
    requests:
      cpu: 300m
      memory: 1Gi
    limits:
      memory: 4Gi
  podTemplate:
    spec:
      volumes:
        - name: scripts
          configMap:
            name: accelerate
      containers:
        - name: trainer
          volumeMounts:
            - name: scripts
              mountPath: /scripts
