# Trains a tiny DeepSeek model on two CPU pods in a few minutes. `make demo` runs this job on the local cluster. On other
# clusters, set spec.image, checkpoint.path, checkpoint.s3 and the keys in tiny-secret.yaml.
#
#   kubectl apply -f deploy/examples/tiny-secret.yaml -f deploy/examples/tiny.yaml
#   kubectl deepseek status tiny --watch
#
# Delete a pod during training and watch the job recover:
#   kubectl delete pod -l ciuic.io/job=tiny,ciuic.io/slot=1
apiVersion: ciuic.io/v1alpha1
kind: DeepSeekJob
metadata:
  name: tiny
  labels:
    ciuic.io/watchdog: "true"
spec:
  nodes: 2
  ranksPerNode: 1
  accelerator: cpu # nvidia for GPUs
  training:
    # By default, the job trains the Tiny model on the sample text in the image.
    steps: 120
    eval:
      everySteps: 20
    snapshots:
      everySteps: 5
    checkpointEverySteps: 20
  checkpoint:
    path: s3://ckpt/demo
    secretName: tiny-s3
    s3:
      # The local cluster's S3 store. Any S3-compatible store works.
      endpoint: http://10.88.0.1:7070
      region: us-east-1
  env:
    - name: OMP_NUM_THREADS
      value: "1"
  resources:
    requests:
      cpu: 300m
      memory: 1Gi
    limits:
      memory: 4Gi
