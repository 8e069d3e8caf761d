# A tiny DeepSeek-architecture model on two CPU pods: what `make demo` runs. Trains in some minutes on two cores.
# For the local cluster; elsewhere set spec.image, checkpoint.path and checkpoint.s3, and the keys in tiny-secret.yaml, first.
#
#   kubectl apply -f deploy/examples/tiny-secret.yaml -f deploy/examples/tiny.yaml
#   kubectl deepseek status tiny --watch
#
# Kill something meanwhile and watch it go on:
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
  accelerator: cpu # collectives by gloo
  training:
    # Model, data and learning rate are left at their defaults: the tiny model, on the text that the image brings.
    steps: 120
    eval:
      everySteps: 20
  checkpoint:
    path: s3://ckpt/demo
    secretName: tiny-s3
    s3:
      # The store of the local cluster. Any S3 with conditional writes will do.
      endpoint: http://10.88.0.1:7070
      region: us-east-1
      pathStyle: true
    memory:
      everySteps: 5
    everySteps: 20
  memory:
    shm: 256Mi
  podTemplate:
    spec:
      containers:
        - name: trainer
          env:
            - name: OMP_NUM_THREADS
              value: "1"
          resources:
            requests:
              cpu: 300m
              memory: 1Gi
            limits:
              memory: 4Gi
