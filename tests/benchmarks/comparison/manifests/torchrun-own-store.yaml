# torchrun on two pods, with a new TCP store for each restart to avoid stale addresses.
apiVersion: v1
kind: Service
metadata: {name: torchrun-own-store}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {job-name: torchrun-own-store}
---
apiVersion: batch/v1
kind: Job
metadata: {name: torchrun-own-store}
spec:
  completions: 2
  parallelism: 2
  completionMode: Indexed
  template:
    spec:
      subdomain: torchrun-own-store
      restartPolicy: Never
      terminationGracePeriodSeconds: 0
      volumes:
        - {name: scripts, configMap: {name: baseline}}
        - {name: shared, hostPath: {path: /var/tmp/deepseekjob-comparison/torchrun-own-store, type: DirectoryOrCreate}}
      containers:
        - name: rank
          image: ciuic/deepseek-train:latest
          imagePullPolicy: IfNotPresent
          command:
            - torchrun
            - --nnodes=2
            - --nproc-per-node=1
            - --max-restarts=1000
            - --rdzv-id=1
            - --rdzv-backend=c10d
            - --rdzv-endpoint=torchrun-own-store-0.torchrun-own-store:29400
            - /scripts/train.py
          env:
            - {name: DS_ACCELERATOR, value: cpu}
            - {name: OMP_NUM_THREADS, value: "1"}
            - {name: TORCH_DISABLE_SHARE_RDZV_TCP_STORE, value: "1"}
          volumeMounts:
            - {name: scripts, mountPath: /scripts}
            - {name: shared, mountPath: /shared}
