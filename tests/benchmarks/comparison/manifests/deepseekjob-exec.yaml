# The script as a DeepSeekJob without the fork server, so each restart imports the libraries again.
apiVersion: ciuic.io/v1alpha1
kind: DeepSeekJob
metadata:
  name: deepseekjob-exec
  labels: {ciuic.io/watchdog: "true"}
spec:
  nodes: 2
  accelerator: cpu
  command: [python, /scripts/train.py]
  prefork: Never
  memory: {shm: 256Mi}
  podTemplate:
    spec:
      volumes:
        - {name: scripts, configMap: {name: baseline}}
        - {name: shared, hostPath: {path: /var/tmp/deepseekjob-comparison/deepseekjob-exec, type: DirectoryOrCreate}}
      containers:
        - name: trainer
          env: [{name: OMP_NUM_THREADS, value: "1"}]
          volumeMounts:
            - {name: scripts, mountPath: /scripts}
            - {name: shared, mountPath: /shared}
