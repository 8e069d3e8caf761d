# A chart from `make release` names its images by digest and needs no values. Otherwise, set `image` and `trainerImage`.

image:
  # The agent and trainer images are next to this one, so a mirror needs only this value.
  # No images are published yet. This default names no registry, so nothing can be pulled until you replace it.
  repository: set-image-repository.invalid/deepseekjob-operator
  # Selects all three images by this tag instead of their digests. Set it if you copied them with `docker push`, which changes digests.
  tag: ""
  # The digest of another operator image (sha256:...). It takes precedence over the tag.
  digest: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# The image for jobs that do not set spec.image, for example registry.example.com/ml/deepseek-train:0.1.0. It receives the S3
# credentials of those jobs, so use a registry that you control. Its USER must be a number other than 0.
# It defaults to the release's trainer image. If there is none, every job must set spec.image.
trainerImage: ""

# The image from which the agent is copied into every training pod. It defaults to deepseekjob-agent next to image.repository.
# It is pulled with the job's pull secrets. A job keeps its agent image until it is updated or resumed.
agentImage: ""

# With 2, a standby replica takes over when the leader fails, and a PodDisruptionBudget keeps one of them running.
replicaCount: 1

# Limits the operator and its permissions to these namespaces, which must exist. Default: all namespaces.
watchNamespaces: []

# Jobs in these namespaces (exact names) get no pods unless they or their class name a Kueue queue. See docs/jobs/scheduling.md.
requireQueueIn: []

# These policies need a network plugin that enforces NetworkPolicy. See docs/cluster/operations.md.
networkPolicy:
  jobs:
    # Gives each job a policy that allows ingress only from its own pods.
    enabled: false
  operator:
    enabled: false
    # The peers that may read /metrics, such as Prometheus.
    metricsFrom:
      - namespaceSelector:
          matchLabels: {kubernetes.io/metadata.name: monitoring}
    # Peers that may connect as agents in addition to training pods. Jobs with hostNetwork need an ipBlock for their nodes.
    agentsFrom: []

# The CRD and the admission policies are cluster-wide. They are kept on uninstall, so that existing jobs are not deleted.
crds:
  install: true
policies:
  install: true

rbac:
  # Extends the built-in `view`, `edit` and `admin` roles to DeepSeekJobs. The two aggregated ClusterRoles are kept if you
  # uninstall the chart or disable this later; delete them manually.
  aggregate: true
  # These groups may read the job classes, and the operator's Lease, from which the CLI and the dashboard tell whether the
  # operator is running. The CLI also reads the images for its temporary pods there.
  readerGroups: ["system:authenticated"]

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

metrics:
  # The port that serves /metrics, /healthz and /readyz.
  port: 8080
  # /metrics needs the bearer token in the Secret deepseekjob-metrics-token, which the operator creates and the PodMonitor sends.
  # With false, every pod can read the names, losses and faults of all jobs.
  requireToken: true

# Objects for the Prometheus Operator and Grafana. See docs/cluster/monitoring.md.
monitoring:
  # The labels by which your Prometheus selects PodMonitors and PrometheusRules, such as `release: kube-prometheus-stack`.
  labels: {}
  podMonitor:
    enabled: false
    # Defaults to the scrape interval of your Prometheus.
    interval: ""
  prometheusRule:
    enabled: false
    # The URL of your copy of docs/cluster/monitoring.md. Each alert links to its section of that page.
    runbookUrl: ""
    # Labels for every alert, for routing in Alertmanager.
    alertLabels: {}
    # Changes to individual alerts, by name. You can set enabled, expr, for, labels and annotations.
    overrides: {}
    #   DeepSeekJobLowEttr: {for: 1h, labels: {severity: info}}
  grafanaDashboard:
    enabled: false
    # Defaults to the release namespace.
    namespace: ""
    # The labels by which Grafana's sidecar finds the ConfigMap. Defaults to `grafana_dashboard: "1"`.
    labels: {}
    annotations: {}

# Alert receivers. A job with the watchdog alerts all that its namespace may use, unless it selects some in spec.alerts.
# docs/cluster/alerts.md has an example of each type.
alerts:
  receivers: []
  # - name: oncall
  #   # wecom, dingtalk, feishu, slack, webhook or alertmanager.
  #   type: wecom
  #   # A Secret in the release namespace with the key `url`, plus `secret` for signing. You can create or update it later.
  #   secretName: alerts-oncall
  #   # en or zh.
  #   language: en
  #   # Required. The receiver gets alerts only from these namespaces. Write ["*"] for all.
  #   namespaces: [team-a, research-*]

# When a job finds a faulty node, new pods in its namespace prefer other nodes. See docs/cluster/node-health.md.
badNodes:
  # How long such a verdict lasts.
  lifetimeSeconds: 86400
  # The number of unconfirmed verdicts that are kept for each namespace. 0 turns verdicts off.
  maxPerNamespace: 8
  # Applies every verdict to all namespaces without an administrator's confirmation. A tenant can forge verdicts.
  shared: false

# What jobs do when the cluster's monitors flag a node. See docs/cluster/node-health.md.
nodeHealth:
  # The presets are in files/node-signals.yaml. They were written from documentation and not tested with the real monitors.
  presets:
    # Taints with which autoscalers and spot instance handlers announce a termination.
    termination: true
    # The health of a pod's own devices, from a device plugin or a DRA driver.
    deviceHealth: true
    nvsentinel: true
    nodeProblemDetector: true
    ack: true
    tke: true
    volcengine: true
    eks: true
    gke: true
    # This one lets the operator read the ConfigMaps in kube-system.
    ascend: false
  # Your own rows. They come before the presets, and the first row that matches wins.
  signals: []
  # - # Condition, Label, Taint, Device or Ascend.
  #   source: Label
  #   # * is a wildcard.
  #   names: [autopilot.ibm.com/gpuhealth]
  #   values: [EVICT]
  #   # Avoid, Move, Leave or Ignore.
  #   action: Move
  # A signal on more than this share of the nodes with the same devices moves no pod and only alerts. 100 turns this off.
  maxFlaggedPercent: 50
  # A signal interrupts a running job only after it has lasted this long. Terminations and failures do not wait.
  minSignalSeconds: 60
  # In the whole cluster, at most this many pods begin to leave flagged nodes within five minutes.
  maxMovingPods: 8

# Setting `enabled` or `defrag` installs a DaemonSet that changes the file of that name in /sys/kernel/mm/transparent_hugepage
# and restores it when removed. This affects every workload on the selected nodes. See docs/cluster/cpus-and-memory.md.
transparentHugePages:
  # always, madvise or never.
  enabled: ""
  # always, defer, defer+madvise, madvise or never.
  defrag: ""
  nodeSelector: {}
  tolerations:
    - {key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}

# Allows users with exec access to training pods to inject faults with `kubectl deepseek chaos`. Use this only in test
# clusters. A change applies only to new pods.
chaos:
  allowed: false

# DEBUG, INFO, WARNING or ERROR.
logLevel: INFO
# Additional environment variables for the operator, as a map of names to values.
extraEnv: {}

# With a whole core, one tenant's attack cannot delay the restarts of others. 100m is enough for a few trusted users.
resources:
  requests:
    cpu: "1"
    memory: 256Mi
  limits:
    memory: 1Gi

# Consider a high priority: while the operator is down, jobs keep training but are not restarted after failures.
priorityClassName: ""
nodeSelector: {}
tolerations: []
affinity: {}
podLabels: {}
podAnnotations: {}

# Replaces the name of the Deployment, which also begins the names of the other objects. At most 50 characters.
fullnameOverride: ""
# Labels for the operator's pods and for all objects that are removed on uninstall.
commonLabels: {}
# These are merged over the defaults, which satisfy the restricted Pod Security Standard.
podSecurityContext: {}
securityContext: {}
# Use this if the API server cannot reach pod addresses, as on EKS with another network plugin. Also change webhook.port.
hostNetwork: false
# Volumes for the operator, for example with the private CA of an alert receiver. See docs/cluster/alerts.md.
extraVolumes: []
extraVolumeMounts: []
