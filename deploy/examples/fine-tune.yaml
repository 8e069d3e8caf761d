# Fine-tunes a published chat model on a CPU. See docs/guides/fine-tune.md.
# Start it with `kubectl deepseek run -f`, which uploads the data file to the default store of the namespace.
apiVersion: ciuic.io/v1alpha1
kind: DeepSeekJob
metadata:
  name: fine-tune
  labels: {ciuic.io/watchdog: "true"}
spec:
  nodes: 1
  ranksPerNode: 1
  accelerator: cpu # nvidia for GPUs
  training:
    model: {pretrained: HuggingFaceTB/SmolLM2-135M-Instruct}
    data: {path: ./chat.jsonl}
    learningRate: {peak: 5.0e-5} # above the default, so that this small model memorizes the facts
  resources:
    requests: {cpu: 500m, memory: 7Gi} # the operator adds the memory for snapshots
