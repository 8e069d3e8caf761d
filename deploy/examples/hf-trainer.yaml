# An ordinary Hugging Face Trainer script with DeepSpeed ZeRO-3. It needs no shared volume and no code for DeepSeekJob:
# its checkpoints are uploaded from output_dir, and it resumes after a failure.
# The job uses the default store of its namespace, as in the demo. Without one, set checkpoint.path.
#
#   kubectl apply -f deploy/examples/hf-trainer.yaml
#   kubectl deepseek logs hf-trainer --rank 0 --follow
apiVersion: v1
kind: ConfigMap
metadata:
  name: hf-trainer
data:
  train.py: |
    """Train a small DeepSeek-V3 model on the Python documentation."""
    import os
    import pydoc_data.topics
    import sys

    import torch
    from accelerate import PartialState
    from transformers import AutoModelForCausalLM, DeepseekV3Config, Trainer, TrainingArguments

    STEPS, SAVE_STEPS = int(sys.argv[1]), int(sys.argv[2])
    SAMPLES, LENGTH = 4, 128

    text = torch.tensor(list("\n".join(pydoc_data.topics.topics.values()).encode()))
    data = [{"input_ids": tokens, "labels": tokens} for tokens in text.split(LENGTH)[:-1]]

    # A model that is created before the TrainingArguments is fully initialized on each rank and then partitioned. If it
    # does not fit in one rank's memory, create it after them with from_pretrained.
    torch.manual_seed(0)
    model = AutoModelForCausalLM.from_config(DeepseekV3Config(
        vocab_size=256, hidden_size=64, intermediate_size=128, moe_intermediate_size=32, num_hidden_layers=2,
        first_k_dense_replace=1, n_routed_experts=8, num_experts_per_tok=2, n_group=1, topk_group=1, num_attention_heads=2,
        num_key_value_heads=2, q_lora_rank=None, kv_lora_rank=32, qk_rope_head_dim=16, qk_nope_head_dim=16, v_head_dim=32,
        num_mtp_layers=0, pad_token_id=None, use_cache=False,
    ))
    # On CPUs, each rank would run as a single process without these lines and `use_configured_state`. The Trainer's
    # `use_cpu` option would silently disable DeepSpeed.
    os.environ["ACCELERATE_USE_DEEPSPEED"] = "true"
    device = torch.accelerator.current_accelerator(check_available=True) or torch.device("cpu")
    PartialState(backend=torch.distributed.get_default_backend_for_device(device))
    arguments = TrainingArguments(
        output_dir=sys.argv[3],
        max_steps=STEPS,
        per_device_train_batch_size=SAMPLES,
        learning_rate=3e-3,
        gradient_checkpointing=True,
        deepspeed={"train_micro_batch_size_per_gpu": "auto", "zero_optimization": {"stage": 3}},
        accelerator_config={"use_configured_state": True},
        logging_steps=1,
        save_steps=SAVE_STEPS,
        save_total_limit=2,
        report_to="none",
    )
    trainer = Trainer(model=model, args=arguments, train_dataset=data)
    trainer.train()
---
apiVersion: ciuic.io/v1alpha1
kind: DeepSeekJob
metadata:
  name: hf-trainer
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
            name: hf-trainer
      containers:
        - name: trainer
          volumeMounts:
            - name: scripts
              mountPath: /scripts
