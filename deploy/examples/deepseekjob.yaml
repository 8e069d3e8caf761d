# Fine-tunes all weights of DeepSeek-R1-Distill-Qwen-7B on two nodes, each with 8 GPUs of 80 GB and 512 GiB of memory.
# Set your bucket, and the RDMA settings that `kubectl deepseek doctor` prints. The bucket's keys come from the class in
# job-class.yaml. See docs/guides/recipes.md.
apiVersion: ciuic.io/v1alpha1
kind: DeepSeekJob
metadata:
  name: r1-distill
  labels:
    ciuic.io/watchdog: "true"
    ciuic.io/checkpoint-path: "s3://my-bucket/deepseek-ckpts"
spec:
  nodes: 2
  ranksPerNode: 8 # one rank for each GPU
  network:
    interface: Auto # NCCL_SOCKET_IFNAME: the fastest interface, or a name such as ib0
    rdma: {mode: SharedDevice, resourceName: rdma/hca_shared_devices_a}
  memory: {transparentHugePages: Disabled}
  training:
    model: {pretrained: deepseek-ai/DeepSeek-R1-Distill-Qwen-7B}
    data:
      path: FreedomIntelligence/medical-o1-reasoning-SFT
      subset: en # or zh
      columns: {prompt: Question, reasoning: Complex_CoT, response: Response}
    accumulation: {steps: 6} # 96 records per step; remove this for a small dataset
    activationCheckpointing: Auto # no recomputation if the memory allows
    deepspeed:
      zero_optimization: {stage: 3, zero_hpz_partition_size: 8} # the backward pass gathers weights within a node
  cache: {} # local disk for the model and the data
  resources: {limits: {memory: 384Gi}}
