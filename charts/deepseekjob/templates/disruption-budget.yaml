{{- if gt (int .Values.replicaCount) 1 }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "deepseekjob.fullname" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "deepseekjob.labels" . | nindent 4 }}
spec:
  minAvailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      {{- include "deepseekjob.selector" . | nindent 6 }}
{{- end }}
