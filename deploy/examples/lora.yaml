# Trains LoRA adapters for a published chat model on two CPU ranks. See docs/guides/fine-tune.md.
# Start it with `kubectl deepseek run -f`, which uploads the data file to the default store of the namespace.
apiVersion: ciuic.io/v1alpha1
kind: DeepSeekJob
metadata:
  name: lora
  labels: {ciuic.io/watchdog: "true"}
spec:
  nodes: 1
  ranksPerNode: 2
  accelerator: cpu # nvidia for GPUs
  training:
    model: {pretrained: HuggingFaceTB/SmolLM2-135M-Instruct}
    lora: {rank: 16}
    data: {path: ./chat.jsonl, heldOutEvery: 0}
    epochs: 2
    sequenceLength: 512
    microBatchSize: 2
    accumulation: {steps: 1} # 4 records per step
    learningRate: {peak: 1.0e-3, warmupSteps: 0}
    snapshots: {everySteps: 2}
