# Fine-tunes a published chat model on a CPU, with the settings of deepseekjob.yaml. See docs/guides/fine-tune.md.
# Start it with `kubectl deepseek run -f`, which uploads the data file.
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
    epochs: 3
    sequenceLength: 4096
    microBatchSize: 1
    accumulation: {steps: 4} # 4 records per step
    learningRate: {peak: 5.0e-5, warmupRatio: 0.05}
    export: {} # `kubectl deepseek download` fetches the model
  checkpoint:
    path: s3://ckpt/fine-tune
    secretName: tiny-s3 # from tiny-secret.yaml
    s3: {endpoint: "http://10.88.0.1:7070"} # the local cluster's store
  cache: {} # local disk for the model and the data
  resources:
    requests: {cpu: 500m, memory: 7Gi} # the operator adds the memory for snapshots
