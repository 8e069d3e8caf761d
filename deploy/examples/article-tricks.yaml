# The seven tricks of the Ciuic platform article. docs/guides/articles.md explains each number.
apiVersion: ciuic.io/v1alpha1
kind: DeepSeekJob
metadata:
  name: article-tricks
  labels:
    ciuic.io/watchdog: "true" # 7
    ciuic.io/checkpoint-path: "s3://my-bucket/deepseek-ckpts" # 7
spec:
  nodes: 2
  ranksPerNode: 8
  accelerator: nvidia
  network:
    interface: ib0 # 1
    rdma: {mode: HostNetwork, resourceName: rdma/hca_shared_devices_a} # 5
  memory: {transparentHugePages: Disabled} # 4
  cache: {medium: HostPath, path: /mnt/nvme0/deepseek} # 4
  training:
    model: {pretrained: deepseek-ai/DeepSeek-R1-Distill-Qwen-7B}
    data:
      path: FreedomIntelligence/medical-o1-reasoning-SFT
      subset: en
      columns: {prompt: Question, reasoning: Complex_CoT, response: Response}
    steps: 1000
    sequenceLength: 4096
    microBatchSize: 1
    accumulation: {steps: 4, mode: Dynamic} # 3
    learningRate: {peak: 1.0e-5, warmupSteps: 50, warmup: LayerWise, reduceOnPlateau: {}} # 6
    deepspeed: # 2
      fp16: {enabled: false}
      bf16: {enabled: true}
      fp8: {enabled: true, format: HYBRID}
      zero_optimization: {stage: 3, offload_param: {device: cpu}}
    export: {}
  checkpoint:
    secretName: my-bucket-credentials
  resources:
    limits: {memory: 440Gi}
