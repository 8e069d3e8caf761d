{{- /* The operator's minimal permissions. tests/contract/test_rbac.py compares them with its API calls. */ -}}
# Access to namespaced resources, in all namespaces or in the watched ones.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ include "deepseekjob.clusterName" . }}.jobs
  labels:
    {{- include "deepseekjob.labels" . | nindent 4 }}
rules:
  - apiGroups: [ciuic.io]
    resources: [deepseekjobs]
    verbs: [get, list, watch, delete]
  - apiGroups: [ciuic.io]
    resources: [deepseekjobs/status]
    verbs: [patch]
  - apiGroups: [ciuic.io]
    resources: [deepseekjobrecords]
    verbs: [get, create, patch]
  - apiGroups: [""]
    resources: [pods]
    verbs: [get, list, watch, create, patch, delete]
  # Queues and gang scheduling. These rules have no effect unless the scheduler is installed.
  - apiGroups: [kueue.x-k8s.io]
    resources: [workloads]
    verbs: [list, watch, create, patch, delete]
  - apiGroups: [kueue.x-k8s.io]
    resources: [workloads/status]
    verbs: [patch]
  - apiGroups: [scheduling.volcano.sh, scheduling.k8s.io]
    resources: [podgroups]
    verbs: [list, watch, create, patch, delete]
  # The claims in a job's pod template and their device classes show whether its GPUs come from DRA.
  - apiGroups: [resource.k8s.io]
    resources: [resourceclaims, resourceclaimtemplates]
    verbs: [get]
  - apiGroups: [""]
    resources: [events]
    verbs: [create, list]
  {{- if ((.Values.networkPolicy).jobs).enabled }}
  - apiGroups: [networking.k8s.io]
    resources: [networkpolicies]
    verbs: [create]
  {{- end }}
{{- range .Values.watchNamespaces }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ include "deepseekjob.clusterName" $ }}.jobs
  namespace: {{ . | quote }}
  labels:
    {{- include "deepseekjob.labels" $ | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ include "deepseekjob.clusterName" $ }}.jobs
subjects:
  - kind: ServiceAccount
    name: {{ include "deepseekjob.fullname" $ }}
    namespace: {{ $.Release.Namespace | quote }}
{{- else }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ include "deepseekjob.clusterName" $ }}.jobs
  labels:
    {{- include "deepseekjob.labels" $ | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ include "deepseekjob.clusterName" $ }}.jobs
subjects:
  - kind: ServiceAccount
    name: {{ include "deepseekjob.fullname" $ }}
    namespace: {{ $.Release.Namespace | quote }}
{{- end }}
---
# Access to cluster-scoped resources.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ include "deepseekjob.clusterName" $ }}
  labels:
    {{- include "deepseekjob.labels" $ | nindent 4 }}
rules:
  - apiGroups: [""]
    resources: [nodes]
    verbs: [list, watch]
  - apiGroups: [ciuic.io]
    resources: [deepseekjobclasses]
    verbs: [list]
  # The record of faulty nodes. RBAC cannot restrict `create` to a resource name.
  - apiGroups: [ciuic.io]
    resources: [deepseeknoderecords]
    verbs: [create]
  - apiGroups: [ciuic.io]
    resources: [deepseeknoderecords]
    resourceNames: [cluster]
    verbs: [get, update]
  - apiGroups: [kueue.x-k8s.io]
    resources: [resourceflavors, workloadpriorityclasses]
    verbs: [list]
  - apiGroups: [scheduling.k8s.io]
    resources: [priorityclasses]
    verbs: [list]
  - apiGroups: [topology.volcano.sh]
    resources: [hypernodes]
    verbs: [list]
  - apiGroups: [resource.k8s.io]
    resources: [deviceclasses]
    verbs: [get]
  - apiGroups: [authentication.k8s.io]
    resources: [tokenreviews]
    verbs: [create]
  {{- if .Values.webhook.enabled }}
  # The operator sets the CA bundle of its own webhook.
  - apiGroups: [admissionregistration.k8s.io]
    resources: [mutatingwebhookconfigurations]
    resourceNames: [deepseekjob-checkpoint-label]
    verbs: [get, patch]
  {{- end }}
  # The UID of this namespace identifies the cluster when several clusters share a checkpoint store.
  - apiGroups: [""]
    resources: [namespaces]
    resourceNames: [kube-system]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ include "deepseekjob.clusterName" $ }}
  labels:
    {{- include "deepseekjob.labels" $ | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ include "deepseekjob.clusterName" $ }}
subjects:
  - kind: ServiceAccount
    name: {{ include "deepseekjob.fullname" $ }}
    namespace: {{ $.Release.Namespace | quote }}
---
# Access to the leader election Lease. RBAC cannot restrict `create` to a resource name.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ include "deepseekjob.clusterName" . }}
  namespace: kube-system
  labels:
    {{- include "deepseekjob.labels" . | nindent 4 }}
rules:
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [create]
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    resourceNames: [deepseekjob-operator]
    verbs: [get, update]
  {{- if contains "\"source\":\"Ascend\"" (include "deepseekjob.nodeSignals" .) }}
  # Ascend's device plugin reports the health of each node's devices in a ConfigMap. RBAC cannot select them by label.
  - apiGroups: [""]
    resources: [configmaps]
    verbs: [list, watch]
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ include "deepseekjob.clusterName" . }}
  namespace: kube-system
  labels:
    {{- include "deepseekjob.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ include "deepseekjob.clusterName" . }}
subjects:
  - kind: ServiceAccount
    name: {{ include "deepseekjob.fullname" . }}
    namespace: {{ .Release.Namespace | quote }}
---
# Access to the operator's own Secrets. It creates them, and they are kept on uninstall.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ include "deepseekjob.fullname" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "deepseekjob.labels" . | nindent 4 }}
rules:
  # The leader labels its pod, and a standby checks whether the leader's pod still exists.
  - apiGroups: [""]
    resources: [pods]
    verbs: [get, list, patch]
  - apiGroups: [""]
    resources: [secrets]
    verbs: [create]
  - apiGroups: [""]
    resources: [secrets]
    resourceNames:
      - {{ include "deepseekjob.caSecret" . }}
      - {{ include "deepseekjob.caSecret" . }}-state
      - {{ include "deepseekjob.caSecret" . | trimSuffix "-agent-server-ca" }}-path-key
      - {{ include "deepseekjob.metricsTokenSecret" . }}
    verbs: [get, update]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ include "deepseekjob.fullname" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "deepseekjob.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ include "deepseekjob.fullname" . }}
subjects:
  - kind: ServiceAccount
    name: {{ include "deepseekjob.fullname" . }}
    namespace: {{ .Release.Namespace | quote }}
