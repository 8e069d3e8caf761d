# Fine-tunes all weights of DeepSeek-R1-Distill-Qwen-7B on one node with 8 GPUs of 80 GB and 512 GiB of memory.
# Set your bucket. Its keys come from the class in ../job-class.yaml. See docs/guides/recipes.md.
apiVersion: ciuic.io/v1alpha1
kind: DeepSeekJob
metadata:
  name: r1-distill-7b
  labels:
    ciuic.io/watchdog: "true"
    ciuic.io/checkpoint-path: "s3://my-bucket/deepseek-ckpts"
spec:
  nodes: 1
  ranksPerNode: 8 # one rank for each GPU
  accelerator: nvidia
  training:
    model:
      pretrained: deepseek-ai/DeepSeek-R1-Distill-Qwen-7B
    data:
      path: FreedomIntelligence/medical-o1-reasoning-SFT
      subset: en # or zh
      columns: {prompt: Question, reasoning: Complex_CoT, response: Response}
    accumulation: {steps: 12} # 96 records per step; remove this for a small dataset
    activationCheckpointing: Auto # no recomputation if the memory allows
  cache: {} # local disk for the model and the data
  resources:
    limits: {memory: 384Gi} # snapshots use what training leaves, or else the disk
