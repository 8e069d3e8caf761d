# Exports a checkpoint in Hugging Face format: safetensors, config.json and the tokenizer. The volume needs space for the
# model plus 4 bytes per parameter of temporary files. No accelerator is needed.
#
#   kubectl apply -f deploy/examples/export.yaml
#   kubectl logs -f job/export
apiVersion: batch/v1
kind: Job
metadata:
  name: export
spec:
  backoffLimit: 0
  template:
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      securityContext:
        fsGroup: 65532 # makes the volume writable for the image's user
        runAsNonRoot: true
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: export
          image: registry.example.com/ml/deepseek-train:0.1.0 # your trainer image
          imagePullPolicy: IfNotPresent
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          command: [ciuic-export]
          args:
            - s3://my-bucket/deepseek-ckpts/default/deepseek-moe-16b   # <checkpoint.path>/<namespace>/<job>, or .../<checkpoint.run>
            - /models/deepseek-moe-16b
            - --no-tokenizer # or --data=DIR with tokenizer.json; defaults to the job's training.data.path if it is mounted
            # For a non-AWS store, add --endpoint=http://minio:9000. To export an older checkpoint, add
            # --checkpoint=1000.a1.
          envFrom:
            - secretRef:
                name: s3-credentials
          volumeMounts:
            - name: models
              mountPath: /models
      volumes:
        - name: models
          persistentVolumeClaim:
            claimName: models
