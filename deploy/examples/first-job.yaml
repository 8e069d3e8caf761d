# The README's job. Set your bucket, whose keys come from the class in job-class.yaml.
apiVersion: ciuic.io/v1alpha1
kind: DeepSeekJob
metadata:
  name: first-job
  labels:
    ciuic.io/watchdog: "true"
    ciuic.io/checkpoint-path: "s3://my-bucket/deepseek-ckpts"
spec:
  nodes: 2
  accelerator: cpu # nvidia for GPUs
  training: {steps: 1000, export: {}} # trains a tiny model on the bundled sample text, and exports it
