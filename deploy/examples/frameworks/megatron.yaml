# Megatron-LM, unmodified. The first start loads the weights in /models/base, and each restart continues from the job's own
# checkpoint. Replace the image, the model's flags, the volume claim and the bucket. See docs/guides/megatron.md.
apiVersion: ciuic.io/v1alpha1
kind: DeepSeekJob
metadata:
  name: megatron
  labels:
    ciuic.io/watchdog: "true"
spec:
  nodes: 2
  ranksPerNode: 8
  image: registry.example.com/ml/megatron-lm:1.0
  command: [torchrun, /workspace/Megatron-LM/pretrain_gpt.py]
  args:
    - --num-layers=24
    - --hidden-size=2048
    - --num-attention-heads=16
    - --seq-length=2048
    - --max-position-embeddings=2048
    - --pipeline-model-parallel-size=2
    - --micro-batch-size=4
    - --global-batch-size=256
    - --train-iters=10000
    - --lr=1e-4
    - --bf16
    - --use-distributed-optimizer
    - --tokenizer-type=HuggingFaceTokenizer
    - --tokenizer-model=/models/tokenizer
    - --data-path=/models/data/corpus_text_document
    - --split=99,1,0
    - --eval-interval=1000
    - --load=/models/base
    - --finetune
    - --save=/tmp/output
    - --save-interval=200
  checkpoint:
    path: s3://my-bucket/checkpoints
    secretName: s3-credentials
  podTemplate:
    spec:
      containers:
        - name: trainer
          volumeMounts:
            - name: models
              mountPath: /models
      volumes:
        - name: models
          persistentVolumeClaim:
            claimName: models
