# JobSet 0.12 with its default strategy, which recreates all pods.
apiVersion: jobset.x-k8s.io/v1alpha2
kind: JobSet
metadata: {name: jobset-recreate}
spec:
  failurePolicy: {maxRestarts: 1000, restartStrategy: Recreate}
  replicatedJobs:
    - name: ranks
      replicas: 1
      template:
        spec:
          completions: 2
          parallelism: 2
          backoffLimit: 0
          template:
            spec:
              restartPolicy: Never
              terminationGracePeriodSeconds: 0
              volumes:
                - {name: scripts, configMap: {name: baseline}}
                - {name: shared, hostPath: {path: /var/tmp/deepseekjob-comparison/jobset-recreate, type: DirectoryOrCreate}}
              containers:
                - name: rank
                  image: ciuic/deepseek-train:latest
                  imagePullPolicy: IfNotPresent
                  command: [python, /scripts/train.py]
                  env:
                    - name: RANK
                      valueFrom: {fieldRef: {fieldPath: "metadata.annotations['batch.kubernetes.io/job-completion-index']"}}
                    - {name: WORLD_SIZE, value: "2"}
                    - {name: LOCAL_RANK, value: "0"}
                    - {name: MASTER_ADDR, value: jobset-recreate-ranks-0-0.jobset-recreate}
                    - {name: MASTER_PORT, value: "29500"}
                    - {name: DS_ACCELERATOR, value: cpu}
                    - {name: OMP_NUM_THREADS, value: "1"}
                  volumeMounts:
                    - {name: scripts, mountPath: /scripts}
                    - {name: shared, mountPath: /shared}
