apiVersion: v2
name: deepseekjob
description: An operator that runs distributed training, with DeepSpeed ZeRO-3 or your own code, and keeps it alive.
type: application
version: 0.1.0
appVersion: 0.1.0
kubeVersion: ">=1.31.0-0"
