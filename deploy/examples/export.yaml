# A trained model out of its checkpoints: safetensors, config.json and tokenizer, as the hub has them.
# Needs a volume for the model, four bytes for each parameter of scratch beside it, and no accelerator.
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
      containers:
        - name: export
          image: registry.example.com/ml/deepseek-train:0.1.0 # your trainer image
          imagePullPolicy: IfNotPresent
          command: [ciuic-export]
          args:
            - s3://my-bucket/deepseek-ckpts/default/deepseek-moe-16b   # <checkpoint.path>/<namespace>/<job>, or .../<checkpoint.run>
            - /models/deepseek-moe-16b
            - --no-tokenizer # or --data=FOLDER with tokenizer.json; left out: the job's training.data.path, if that is a folder here
            # A store that is not AWS: --endpoint=http://minio:9000 --path-style; an older checkpoint: --checkpoint=1000.a1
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
