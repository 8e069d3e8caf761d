apiVersion: v2
name: deepseekjob
description: Trains DeepSeek-architecture models with DeepSpeed ZeRO-3 and recovers from failures automatically.
type: application
version: 0.1.0
appVersion: 0.1.0
kubeVersion: ">=1.31.0-0"
