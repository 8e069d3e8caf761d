# JobSet 0.12 restarting in place (alpha): the agent that its documentation describes is the container's command.
apiVersion: v1
kind: ServiceAccount
metadata: {name: jobset-in-place}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: jobset-in-place}
rules:
  - {apiGroups: [""], resources: [pods], verbs: [patch]}
  - {apiGroups: [jobset.x-k8s.io], resources: [jobsets], verbs: [get, list, watch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: jobset-in-place}
subjects: [{kind: ServiceAccount, name: jobset-in-place}]
roleRef: {kind: Role, name: jobset-in-place, apiGroup: rbac.authorization.k8s.io}
---
apiVersion: jobset.x-k8s.io/v1alpha2
kind: JobSet
metadata: {name: jobset-in-place}
spec:
  failurePolicy: {maxRestarts: 1000, restartStrategy: InPlaceRestart}
  replicatedJobs:
    - name: ranks
      replicas: 1
      template:
        spec:
          completions: 2
          parallelism: 2
          backoffLimit: 2147483647
          podReplacementPolicy: Failed
          template:
            spec:
              serviceAccountName: jobset-in-place
              restartPolicy: Never
              terminationGracePeriodSeconds: 0
              volumes:
                - {name: scripts, configMap: {name: baseline}}
                - {name: shared, hostPath: {path: /var/tmp/deepseekjob-comparison/jobset-in-place, type: DirectoryOrCreate}}
              containers:
                - name: rank
                  image: comparison/jobset-in-place:dev
                  imagePullPolicy: IfNotPresent
                  restartPolicy: Never
                  restartPolicyRules:
                    - {action: Restart, exitCodes: {operator: NotIn, values: [0]}}
                  env:
                    - name: JOBSET_NAME
                      valueFrom: {fieldRef: {fieldPath: "metadata.annotations['jobset.sigs.k8s.io/jobset-name']"}}
                    - name: POD_NAME
                      valueFrom: {fieldRef: {fieldPath: metadata.name}}
                    - {name: WORKER_COMMAND, value: python /scripts/train.py}
                    - name: RANK
                      valueFrom: {fieldRef: {fieldPath: "metadata.annotations['batch.kubernetes.io/job-completion-index']"}}
                    - {name: WORLD_SIZE, value: "2"}
                    - {name: LOCAL_RANK, value: "0"}
                    - {name: MASTER_ADDR, value: jobset-in-place-ranks-0-0.jobset-in-place}
                    - {name: MASTER_PORT, value: "29500"}
                    - {name: DS_ACCELERATOR, value: cpu}
                    - {name: OMP_NUM_THREADS, value: "1"}
                  volumeMounts:
                    - {name: scripts, mountPath: /scripts}
                    - {name: shared, mountPath: /shared}
