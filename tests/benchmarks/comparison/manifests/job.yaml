# A batch/v1 Job with a pod failure policy. Failed ranks get new pods, and disruptions do not count toward the limit.
apiVersion: v1
kind: Service
metadata: {name: job}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {job-name: job}
---
apiVersion: batch/v1
kind: Job
metadata: {name: job}
spec:
  completions: 2
  parallelism: 2
  completionMode: Indexed
  backoffLimit: 1000
  podFailurePolicy:
    rules:
      - action: Ignore
        onPodConditions: [{type: DisruptionTarget}]
  template:
    spec:
      subdomain: job
      restartPolicy: Never
      terminationGracePeriodSeconds: 0
      volumes:
        - {name: scripts, configMap: {name: baseline}}
        - {name: shared, hostPath: {path: /var/tmp/deepseekjob-comparison/job, type: DirectoryOrCreate}}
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
            - {name: MASTER_ADDR, value: job-0.job}
            - {name: MASTER_PORT, value: "29500"}
            - {name: DS_ACCELERATOR, value: cpu}
            - {name: OMP_NUM_THREADS, value: "1"}
          volumeMounts:
            - {name: scripts, mountPath: /scripts}
            - {name: shared, mountPath: /shared}
