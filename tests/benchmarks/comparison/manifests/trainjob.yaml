# Kubeflow Trainer 2.2: its torch runtime, with our image and volumes, and restarts by torchrun.
apiVersion: trainer.kubeflow.org/v1alpha1
kind: TrainingRuntime
metadata:
  name: torch
  labels: {trainer.kubeflow.org/framework: torch}
spec:
  mlPolicy:
    numNodes: 2
    torch: {}
  template:
    spec:
      failurePolicy: {maxRestarts: 1000}
      replicatedJobs:
        - name: node
          template:
            metadata:
              labels: {trainer.kubeflow.org/trainjob-ancestor-step: trainer}
            spec:
              template:
                spec:
                  terminationGracePeriodSeconds: 0
                  volumes:
                    - {name: scripts, configMap: {name: baseline}}
                    - {name: shared, hostPath: {path: /var/tmp/deepseekjob-comparison/trainjob, type: DirectoryOrCreate}}
                  containers:
                    - name: node
                      image: ciuic/deepseek-train:latest
                      imagePullPolicy: IfNotPresent
                      volumeMounts:
                        - {name: scripts, mountPath: /scripts}
                        - {name: shared, mountPath: /shared}
---
apiVersion: trainer.kubeflow.org/v1alpha1
kind: TrainJob
metadata: {name: trainjob}
spec:
  runtimeRef: {apiGroup: trainer.kubeflow.org, kind: TrainingRuntime, name: torch}
  trainer:
    numNodes: 2
    numProcPerNode: 1
    command: [torchrun, /scripts/train.py]
    env:
      - {name: DS_ACCELERATOR, value: cpu}
      - {name: OMP_NUM_THREADS, value: "1"}
