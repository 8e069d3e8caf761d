# NVRx's ft_launcher on two pods, with c10d rendezvous and in-place restarts.
apiVersion: v1
kind: Service
metadata: {name: ft-launcher}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {job-name: ft-launcher}
---
apiVersion: batch/v1
kind: Job
metadata: {name: ft-launcher}
spec:
  completions: 2
  parallelism: 2
  completionMode: Indexed
  template:
    spec:
      subdomain: ft-launcher
      restartPolicy: Never
      terminationGracePeriodSeconds: 0
      volumes:
        - {name: scripts, configMap: {name: baseline}}
        - {name: shared, hostPath: {path: /var/tmp/deepseekjob-comparison/ft-launcher, type: DirectoryOrCreate}}
      containers:
        - name: rank
          image: ciuic/deepseek-train:latest
          imagePullPolicy: IfNotPresent
          command:
            - ft_launcher
            - --nnodes=2
            - --nproc-per-node=1
            - --max-restarts=1000
            - --rdzv-id=1
            - --rdzv-backend=c10d
            - --rdzv-endpoint=ft-launcher-0.ft-launcher:29400
            - /scripts/train.py
          env:
            - {name: DS_ACCELERATOR, value: cpu}
            - {name: OMP_NUM_THREADS, value: "1"}
          volumeMounts:
            - {name: scripts, mountPath: /scripts}
            - {name: shared, mountPath: /shared}
