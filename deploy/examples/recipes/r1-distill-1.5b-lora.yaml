# Fine-tunes DeepSeek-R1-Distill-Qwen-1.5B with LoRA on one node with 1 GPU of 24 GB and 32 GiB of memory.
# Set your bucket. Its keys come from the class in ../job-class.yaml. See docs/guides/recipes.md.
apiVersion: ciuic.io/v1alpha1
kind: DeepSeekJob
metadata:
  name: r1-distill-1-5b-lora
  labels:
    ciuic.io/watchdog: "true"
    ciuic.io/checkpoint-path: "s3://my-bucket/deepseek-ckpts"
spec:
  nodes: 1
  ranksPerNode: 1 # one rank for each GPU
  accelerator: nvidia
  training:
    model:
      pretrained: deepseek-ai/DeepSeek-R1-Distill-Qwen-1.5B
    data:
      path: FreedomIntelligence/medical-o1-reasoning-SFT
      subset: en # or zh
      columns: {prompt: Question, reasoning: Complex_CoT, response: Response}
    accumulation: {steps: 24} # 24 records per step; remove this for a small dataset
    lora: {rank: 16}
  cache: {} # local disk for the model and the data
  resources:
    limits: {memory: 24Gi}
