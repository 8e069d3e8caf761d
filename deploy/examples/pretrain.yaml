# Trains a 16B mixture-of-experts model with the sizes of DeepSeek-V2-Lite on 8 nodes with 8 GPUs each.
#
#   kubectl apply -f deploy/examples/pretrain.yaml
#   kubectl deepseek status deepseek-moe-16b --watch
#
# Every field is described in docs/reference/api.md.
apiVersion: ciuic.io/v1alpha1
kind: DeepSeekJob
metadata:
  name: deepseek-moe-16b
  labels:
    # Resume from the latest checkpoint when a rank crashes, a pod is deleted or a node fails.
    # Without this label (or a spec.watchdog block) only crashes and lost pods cause a restart.
    ciuic.io/watchdog: "true"
spec:
  nodes: 8 # training pods
  ranksPerNode: 8 # processes per pod, one per GPU: the world size is 64
  accelerator: nvidia # requests nvidia.com/gpu and uses NCCL
  # image: registry.example.com/ml/deepseek-train:0.1.0 # defaults to the chart value trainerImage

  training:
    steps: 100000
    model:
      preset: DeepSeek-V2-Lite
      config: # changes the preset, for example num_hidden_layers: 12
        scoring_func: sigmoid # DeepSeek-V3 routing, which balances the experts with a bias
    data:
      path: s3://my-bucket/tokens # created by `ciuic-tokenize`, or raw data; see docs/trainer/data.md
    sequenceLength: 4096
    microBatchSize: 4
    accumulation:
      steps: 16 # 64 ranks x 4 samples x 16 micro-steps x 4096 tokens = 16.8M tokens per step
    precision: bf16
    learningRate:
      peak: 4.2e-4
      warmupSteps: 2000
      minRatio: 0.1
    weightDecay: 0.1
    gradientClipping: 1.0
    seed: 42
    eval:
      everySteps: 500
      batches: 16

  checkpoint:
    path: s3://my-bucket/deepseek-ckpts
    run: research/deepseek-moe-16b # a new job with the same run resumes from this job's checkpoints
    secretName: my-bucket-credentials # AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY
    keep:
      last: 5
      everySteps: 20000 # permanently keep one checkpoint per 20,000 steps

  network:
    interface: ib0 # the node's interface for NCCL and Gloo
    rdma:
      mode: HostNetwork # exposes the node's ib0; see docs/cluster/network.md for the other modes
      resourceName: rdma/hca_shared_devices_a # from the RDMA shared device plugin
      require: true # never train over TCP

  memory:
    transparentHugePages: Disabled # overrides the node's setting for the training processes

  cache: # mounted at /cache; a HostPath cache outlives the pod
    medium: HostPath
    path: /mnt/nvme0/deepseek

  runPolicy:
    startupDeadlineSeconds: 3600 # fail if the pods are not ready within an hour

  # Send alerts to a receiver from the chart value alerts.receivers. See docs/cluster/alerts.md.
  # alerts:
  #   - receiver: oncall
  #     when: [Restarting, Recovered, Failed]

  resources:
    requests:
      cpu: "64"
      memory: 256Gi
    limits:
      memory: 384Gi # for training and snapshots
  podTemplate: # merged into the pods that the operator builds
    spec:
      tolerations:
        - key: nvidia.com/gpu
          operator: Exists
          effect: NoSchedule
