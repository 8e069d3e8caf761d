# A 16 B mixture-of-experts model on 8 nodes with 8 GPUs each. The sizes are those of DeepSeek-V2-Lite.
#
#   kubectl apply -f deploy/examples/deepseekjob.yaml
#   kubectl deepseek status deepseek-moe-16b --watch
#
# Every field is described in docs/api.md.
apiVersion: ciuic.io/v1alpha1
kind: DeepSeekJob
metadata:
  name: deepseek-moe-16b
  labels:
    # A rank that dies, a pod that is deleted, a node that is lost: the job goes on from its newest checkpoint.
    # Without this label (or a spec.watchdog block) nothing is restarted.
    ciuic.io/watchdog: "true"
spec:
  nodes: 8 # rank pods
  ranksPerNode: 8 # training processes in each, one per GPU: 64 in all
  accelerator: nvidia # asks for nvidia.com/gpu, collectives by NCCL
  # image: registry.example.com/ml/deepseek-train:0.1.0 # defaults to the chart value trainerImage

  training:
    steps: 100000
    model:
      preset: DeepSeek-V2-Lite # any size may be given beside it, for example numHiddenLayers: 12
      scoringFunc: sigmoid # that of DeepSeek-V3: a bias keeps the experts evenly used
    data:
      path: s3://my-bucket/tokens # made by `ciuic-tokenize`; shards come to the disk below before they are read
    sequenceLength: 4096
    microBatchSize: 4
    gradientAccumulation: 16 # 64 ranks x 4 samples x 16 micro-steps x 4096 tokens = 16.8 M tokens a step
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
    run: research/deepseek-moe-16b # outlives this object: a new job with the same run goes on where this one stopped
    secretName: my-bucket-credentials # AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY
    memory:
      everySteps: 10 # copies in the pods' memory, which a restart in place reads: 66 GiB a pod for this model
    everySteps: 200 # uploads to S3, while training goes on
    keep:
      last: 5
      everySteps: 20000 # one of every so many steps stays for good

  network:
    interface: ib0 # checked in every pod to exist and be up, then given to NCCL and gloo; the node's, see hostNetwork below
    rdma:
      mode: SharedDevice # of the RDMA shared device plugin; needs its name for the resource
      resourceName: rdma/hca_shared_devices_a
      count: 1

  memory:
    shm: 64Gi # NCCL's and the data loader's shared memory
    transparentHugePages: Never # for the training processes, whatever the node has set

  cache: # mounted at /cache; a folder of the node outlives the pod
    medium: HostPath
    path: /mnt/nvme0/deepseek

  runPolicy:
    startupDeadlineSeconds: 3600 # fail when the pods were not ready after an hour

  # Told in the chat: a receiver of the chart's alerts.receivers, docs/alerts.md.
  # alerts:
  #   - receiver: oncall
  #     when: [Restarting, Recovered, Failed]

  podTemplate: # merged over what the operator builds
    spec:
      hostNetwork: true # a pod has no interface of its node otherwise; or network.rdma.networks, which brings one with it
      tolerations:
        - key: nvidia.com/gpu
          operator: Exists
          effect: NoSchedule
      containers:
        - name: trainer
          env:
            - name: NCCL_DEBUG
              value: WARN
          resources:
            requests:
              cpu: "64"
              memory: 256Gi
            limits:
              memory: 384Gi # the memory tier is added to it
