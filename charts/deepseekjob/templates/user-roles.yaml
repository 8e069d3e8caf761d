{{- if .Values.rbac.aggregate }}
# These roles let users who can edit a namespace run jobs in it. This grants no extra privileges, because `edit` already
# allows creating pods. Like the jobs, the roles are kept on uninstall.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ include "deepseekjob.clusterName" . }}.edit
  labels:
    {{- include "deepseekjob.labels" . | nindent 4 }}
    rbac.authorization.k8s.io/aggregate-to-edit: "true"
    rbac.authorization.k8s.io/aggregate-to-admin: "true"
  annotations:
    helm.sh/resource-policy: keep
rules:
  - apiGroups: [ciuic.io]
    resources: [deepseekjobs]
    verbs: [get, list, watch, create, update, patch, delete, deletecollection]
  # Only the operator writes records.
  - apiGroups: [ciuic.io]
    resources: [deepseekjobrecords]
    verbs: [get, list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ include "deepseekjob.clusterName" . }}.view
  labels:
    {{- include "deepseekjob.labels" . | nindent 4 }}
    rbac.authorization.k8s.io/aggregate-to-view: "true"
  annotations:
    helm.sh/resource-policy: keep
rules:
  - apiGroups: [ciuic.io]
    resources: [deepseekjobs, deepseekjobrecords]
    verbs: [get, list, watch]
{{- end }}
{{- with .Values.rbac.readerGroups }}
---
# Users choose among the classes, and the CLI finds a new job's store in its class.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ include "deepseekjob.clusterName" $ }}.class-reader
  labels:
    {{- include "deepseekjob.labels" $ | nindent 4 }}
rules:
  - apiGroups: [ciuic.io]
    resources: [deepseekjobclasses]
    verbs: [get, list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ include "deepseekjob.clusterName" $ }}.class-reader
  labels:
    {{- include "deepseekjob.labels" $ | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ include "deepseekjob.clusterName" $ }}.class-reader
subjects:
  {{- range . }}
  - apiGroup: rbac.authorization.k8s.io
    kind: Group
    name: {{ . | quote }}
  {{- end }}
---
# The CLI and the dashboard read the operator's Lease to tell whether job status is live.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ include "deepseekjob.clusterName" $ }}.lease-reader
  namespace: kube-system
  labels:
    {{- include "deepseekjob.labels" $ | nindent 4 }}
rules:
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    resourceNames: [deepseekjob-operator]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ include "deepseekjob.clusterName" $ }}.lease-reader
  namespace: kube-system
  labels:
    {{- include "deepseekjob.labels" $ | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ include "deepseekjob.clusterName" $ }}.lease-reader
subjects:
  {{- range . }}
  - apiGroup: rbac.authorization.k8s.io
    kind: Group
    name: {{ . | quote }}
  {{- end }}
{{- end }}
