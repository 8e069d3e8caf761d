{{- if ((.Values.networkPolicy).operator).enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "deepseekjob.fullname" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "deepseekjob.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "deepseekjob.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: {{ .Values.agentServer.port }}}]
      from:
        - podSelector:
            matchExpressions: [{key: ciuic.io/job, operator: Exists}]
          {{- with .Values.watchNamespaces }}
          namespaceSelector:
            matchExpressions: [{key: kubernetes.io/metadata.name, operator: In, values: {{ toJson . }}}]
          {{- else }}
          namespaceSelector: {}
          {{- end }}
        {{- with .Values.networkPolicy.operator.agentsFrom }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    {{- /* A rule with an empty list of peers would allow everyone. */}}
    {{- with .Values.networkPolicy.operator.metricsFrom }}
    - ports: [{port: {{ $.Values.metrics.port }}}]
      from:
        {{- toYaml . | nindent 8 }}
    {{- end }}
    {{- if .Values.webhook.enabled }}
    # The API server's address differs between clusters. The webhook can neither read nor change anything.
    - ports: [{port: {{ .Values.webhook.port }}}]
    {{- end }}
{{- end }}
