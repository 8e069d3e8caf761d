# Only `image` needs a change: to where your nodes can pull the operator's image from.

image:
  repository: ciuic/deepseekjob-operator
  # Empty: the chart's appVersion.
  tag: ""
  # sha256:...; it is taken instead of the tag.
  digest: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# The image for jobs that do not set spec.image, for example registry.example.com/ml/deepseek-train:0.1.0. It receives the S3
# credentials of those jobs, so use a registry that you control. If it is empty, every job must set spec.image.
trainerImage: ""

# The CRD and the policies are shared by the whole cluster and stay when the release goes: jobs outlive the operator.
crds:
  install: true
policies:
  install: true

rbac:
  # Lets the roles `view`, `edit` and `admin` of each namespace read and write DeepSeekJobs. The two ClusterRoles that say so stay
  # when the release goes, as jobs do, and when this is switched off later: delete them then.
  aggregate: true

serviceAccount:
  annotations: {}

# The agents in the rank pods connect to this port of the operator.
agentServer:
  port: 8443

# Moves the label ciuic.io/checkpoint-path into spec.checkpoint.path. Jobs without that label do not use the webhook.
webhook:
  enabled: true
  # The API server must reach the operator's pod on this port. Private GKE clusters allow 10250 by default.
  # Choose another port on EKS Fargate, where the kubelet uses it.
  port: 10250

# /metrics, /healthz and /readyz.
metrics:
  port: 8080

# Who can be told in a chat when something happens to a job. Jobs name them: spec.alerts [{receiver: oncall}].
# docs/alerts.md has an example of each type.
alerts:
  receivers: []
  # - name: oncall
  #   # wecom, dingtalk, feishu, slack, webhook or alertmanager.
  #   type: wecom
  #   # Secret of this namespace with the key `url`, and `secret` where messages are signed. It may come or change later.
  #   secretName: alerts-oncall
  #   # en or zh.
  #   language: en
  #   # Only jobs in these namespaces may use the receiver; * is a wildcard. Default: all namespaces.
  #   namespaces: [team-a, research-*]

# When at least 5 jobs, and 10% of the jobs in a namespace, fail within a minute, they restart with exponential backoff
# and the failures do not count toward their restart limits. Other namespaces are not affected.
correlatedFailures:
  # The total backoff per job. After it, the restart limits and crash-loop detection apply again. 0 turns this off.
  maxBackoffSeconds: 1800

# Lets those who may exec into rank pods hurt a job on purpose, to see that it recovers: kubectl deepseek chaos. For
# test clusters; pods that were made before keep what they were made with.
chaos:
  allowed: false

# DEBUG, INFO, WARNING or ERROR.
logLevel: INFO
# More environment of the operator, name: value.
extraEnv: {}

resources:
  requests:
    cpu: 100m
    memory: 256Mi
  limits:
    memory: 1Gi

# While the operator is away jobs go on training, but nothing is restarted.
priorityClassName: ""
nodeSelector: {}
tolerations: []
affinity: {}
podLabels: {}
podAnnotations: {}
