# A custom script that uses the Hugging Face Trainer with DeepSpeed ZeRO-3. One callback reports progress, saves
# checkpoints and restores them after a failure. It does nothing outside a DeepSeekJob. This example targets the local
# cluster. On other clusters, set spec.image, checkpoint.path, checkpoint.s3 and the keys in tiny-secret.yaml.
#
#   kubectl apply -f deploy/examples/tiny-secret.yaml -f deploy/examples/hf-trainer.yaml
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
    from transformers import AutoModelForCausalLM, DeepseekV3Config, Trainer, TrainerCallback, TrainingArguments

    from ciuic_trainer import checkpoint, progress

    STEPS, SAMPLES, LENGTH = int(sys.argv[1]), 4, 128


    class PythonDocs(torch.utils.data.IterableDataset):
        """An infinite dataset that is seeded by the step number, so it resumes at the same step as the model."""

        completed = 0
        text = torch.tensor(list("\n".join(pydoc_data.topics.topics.values()).encode()))

        def __iter__(self):
            step = self.completed
            while step := step + 1:
                generator = torch.Generator().manual_seed(step)
                for start in torch.randint(len(self.text) - LENGTH, (SAMPLES * arguments.world_size,), generator=generator):
                    tokens = self.text[start : start + LENGTH]
                    yield {"input_ids": tokens, "labels": tokens}


    class DeepSeekJobCallback(TrainerCallback):
        def on_train_begin(self, args, state, control, lr_scheduler, **_):
            completed = checkpoint.load(trainer.model_wrapped, lr_scheduler)
            data.completed = state.global_step = trainer._globalstep_last_logged = completed
            parameters, stage = list(trainer.model.parameters()), trainer.model_wrapped.zero_optimization_stage()
            local, total = sum(p.ds_tensor.numel() for p in parameters), sum(p.ds_numel for p in parameters)
            print(f"ZeRO stage {stage}: this rank holds {local} of {total} parameters", flush=True)

        def on_step_end(self, args, state, control, lr_scheduler, **_):
            progress.step(state.global_step)
            final = state.global_step == state.max_steps
            checkpoint.save(state.global_step, trainer.model_wrapped, lr_scheduler, final=final)

        def on_log(self, args, state, control, logs, **_):
            progress.step(state.global_step, loss=float(logs["loss"]) if "loss" in logs else None)


    # A model that is created before the TrainingArguments is fully initialized on each rank and then partitioned. If it
    # does not fit in one rank's memory, create it after them with from_pretrained.
    torch.manual_seed(0)
    model = AutoModelForCausalLM.from_config(DeepseekV3Config(
        vocab_size=256, hidden_size=64, intermediate_size=128, moe_intermediate_size=32, num_hidden_layers=2,
        first_k_dense_replace=1, n_routed_experts=8, num_experts_per_tok=2, n_group=1, topk_group=1, num_attention_heads=2,
        num_key_value_heads=2, q_lora_rank=None, kv_lora_rank=32, qk_rope_head_dim=16, qk_nope_head_dim=16, v_head_dim=32,
        num_mtp_layers=0, pad_token_id=None, use_cache=False,
    ))
    # This and `use_configured_state` are needed only on CPUs, where each rank would otherwise run as a single process. Do
    # not use `use_cpu=True`, which silently disables DeepSpeed.
    os.environ["ACCELERATE_USE_DEEPSPEED"] = "true"
    PartialState(backend="gloo")
    arguments = TrainingArguments(
        max_steps=STEPS,
        per_device_train_batch_size=SAMPLES,
        learning_rate=3e-3,
        gradient_checkpointing=True,
        deepspeed={"train_micro_batch_size_per_gpu": "auto", "zero_optimization": {"stage": 3}},
        accelerator_config={"use_configured_state": True},
        logging_steps=1,
        save_strategy="no",
        report_to="none",
    )
    data = PythonDocs()
    trainer = Trainer(model=model, args=arguments, train_dataset=data, callbacks=[DeepSeekJobCallback()])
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
  accelerator: cpu
  command: [python, /scripts/train.py, "300"]
  checkpoint:
    path: s3://ckpt/demo
    secretName: tiny-s3
    s3:
      # The local cluster's S3 store. Any store that supports conditional writes works.
      endpoint: http://10.88.0.1:7070
      region: us-east-1
      pathStyle: true
    memory:
      everySteps: 10
      sizeLimit: 64Mi # 3 times the checkpoint size per pod
    everySteps: 50
  podTemplate:
    spec:
      volumes:
        - name: scripts
          configMap:
            name: hf-trainer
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
              cpu: 300m
              memory: 1Gi
            limits:
              memory: 4Gi
