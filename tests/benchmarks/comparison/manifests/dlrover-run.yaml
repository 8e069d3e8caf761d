# DLRover's standalone mode, with both ranks in one pod. Several pods would need DLRover's own operator.
apiVersion: batch/v1
kind: Job
metadata: {name: dlrover-run}
spec:
  template:
    spec:
      restartPolicy: Never
      terminationGracePeriodSeconds: 0
      volumes:
        - {name: scripts, configMap: {name: baseline}}
        - {name: shared, hostPath: {path: /var/tmp/deepseekjob-comparison/dlrover-run, type: DirectoryOrCreate}}
      containers:
        - name: rank
          image: ciuic/deepseek-train:latest
          imagePullPolicy: IfNotPresent
          command:
            # This is dlrover-run with a default for numa_options, which torch requires and DLRover 0.6.1 does not pass.
            - python
            - -c
            - |
              from torch.distributed.elastic.multiprocessing.subprocess_handler import SubprocessHandler
              from dlrover.trainer.torch.elastic_run import main
              SubprocessHandler.__init__.__defaults__ = (None,)
              main()
            - --standalone
            - --nproc-per-node=2
            - --max-restarts=1000
            - /scripts/train.py
          env:
            - {name: DS_ACCELERATOR, value: cpu}
            - {name: OMP_NUM_THREADS, value: "1"}
          volumeMounts:
            - {name: scripts, mountPath: /scripts}
            - {name: shared, mountPath: /shared}
