# Fine-tunes all weights of DeepSeek-V2-Lite-Chat on one node with 8 GPUs of 80 GB and 512 GiB of memory.
# Set your bucket. Its keys come from the class in ../job-class.yaml. See docs/guides/recipes.md.
apiVersion: ciuic.io/v1alpha1
kind: DeepSeekJob
metadata:
  name: v2-lite
  labels:
    ciuic.io/watchdog: "true"
    ciuic.io/checkpoint-path: "s3://my-bucket/deepseek-ckpts"
spec:
  nodes: 1
  ranksPerNode: 8 # one rank for each GPU
  accelerator: nvidia
  training:
    model:
      pretrained: deepseek-ai/DeepSeek-V2-Lite-Chat
    data:
      path: FreedomIntelligence/medical-o1-reasoning-SFT
      subset: en # or zh
      columns: {prompt: Question, response: Response}
    expertParallel: 8 # each GPU computes 8 of the 64 experts
  cache: {} # local disk for the model and the data
  resources:
    limits: {memory: 448Gi} # snapshots use what training leaves, or else the disk
  podTemplate:
    spec: {terminationGracePeriodSeconds: 3600} # time for the last upload if the node is drained
