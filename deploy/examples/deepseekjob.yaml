# Fine-tunes all weights of DeepSeek-R1-Distill-Qwen-1.5B on one node with 1 GPU of 24 GB and 64 GiB of memory.
# Set your bucket and its Secret, and run `kubectl apply -f` on this file. See docs/guides/recipes.md.
apiVersion: ciuic.io/v1alpha1
kind: DeepSeekJob
metadata:
  name: r1-distill
  labels:
    ciuic.io/watchdog: "true"
    ciuic.io/checkpoint-path: "s3://my-bucket/deepseek-ckpts"
spec:
  nodes: 1
  ranksPerNode: 1 # one rank for each GPU
  accelerator: nvidia
  training:
    model:
      pretrained: deepseek-ai/DeepSeek-R1-Distill-Qwen-1.5B # or modelscope://deepseek-ai/DeepSeek-R1-Distill-Qwen-1.5B
    data:
      path: FreedomIntelligence/medical-o1-reasoning-SFT # or modelscope://FreedomIntelligence/medical-o1-reasoning-SFT
      subset: en # or zh
      columns: {prompt: Question, reasoning: Complex_CoT, response: Response}
    epochs: 3
    sequenceLength: 4096
    microBatchSize: 1
    accumulation: {steps: 4} # 4 records per step
    learningRate: {peak: 5.0e-5, warmupRatio: 0.05}
    deepspeed:
      zero_optimization: {stage: 3, offload_optimizer: {device: cpu}}
    checkpointEverySteps: 500
    snapshots: {everySteps: 250}
    export: {} # kubectl deepseek download r1-distill model
  checkpoint:
    secretName: my-bucket-credentials # AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY
  cache: {} # local disk for the model and the data
  resources:
    limits: {memory: 54Gi} # snapshots use what training leaves, or else the disk
