{{- $monitoring := .Values.monitoring | default dict }}
{{- if ($monitoring.podMonitor).enabled }}
---
# This selects every replica. The Service reaches only the leader.
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "deepseekjob.fullname" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- merge (include "deepseekjob.labels" . | fromYaml) ($monitoring.labels | default dict) | toYaml | nindent 4 }}
spec:
  selector:
    matchLabels:
      {{- include "deepseekjob.selector" . | nindent 6 }}
  podMetricsEndpoints:
    - port: metrics
      # Keep each job's namespace label instead of replacing it with the operator's namespace.
      honorLabels: true
      {{- if eq (include "deepseekjob.requireMetricsToken" .) "true" }}
      authorization:
        credentials:
          name: {{ include "deepseekjob.metricsTokenSecret" . }}
          key: token
      {{- end }}
      {{- with $monitoring.podMonitor.interval }}
      interval: {{ . }}
      {{- end }}
{{- end }}

{{- if ($monitoring.prometheusRule).enabled }}
{{- $group := first (.Files.Get "files/alerts.yaml" | fromYaml).groups }}
{{- $overrides := $monitoring.prometheusRule.overrides | default dict }}
{{- $names := list }}
{{- $rules := list }}
{{- range $rule := $group.rules }}
{{- $names = append $names $rule.alert }}
{{- $override := get $overrides $rule.alert | default dict }}
{{- /* Alertmanager usually routes by namespace, and this alert has no series to take one from. */}}
{{- if eq $rule.alert "DeepSeekJobOperatorDown" }}
{{- $_ := set $rule.labels "namespace" $.Release.Namespace }}
{{- end }}
{{- with $monitoring.prometheusRule.runbookUrl }}
{{- $_ := set $rule.annotations "runbook_url" (printf "%s#%s" . (lower $rule.alert)) }}
{{- end }}
{{- $labels := dict "labels" ($monitoring.prometheusRule.alertLabels | default dict) }}
{{- if dig "enabled" true $override }}
{{- $rules = append $rules (mergeOverwrite $rule (deepCopy $labels) (omit $override "enabled")) }}
{{- end }}
{{- end }}
{{- range keys $overrides }}
{{- if not (has . $names) }}
{{- fail (printf "monitoring.prometheusRule.overrides names the unknown alert %s; use one of %s" . (join ", " $names)) }}
{{- end }}
{{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "deepseekjob.fullname" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- merge (include "deepseekjob.labels" . | fromYaml) ($monitoring.labels | default dict) | toYaml | nindent 4 }}
spec:
  groups:
    - name: {{ $group.name }}
      rules:
        {{- toYaml $rules | nindent 8 }}
{{- end }}

{{- if ($monitoring.grafanaDashboard).enabled }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "deepseekjob.fullname" . }}-grafana
  namespace: {{ $monitoring.grafanaDashboard.namespace | default .Release.Namespace | quote }}
  labels:
    {{- $labels := $monitoring.grafanaDashboard.labels | default (dict "grafana_dashboard" "1") }}
    {{- merge (include "deepseekjob.labels" . | fromYaml) $labels | toYaml | nindent 4 }}
  {{- with $monitoring.grafanaDashboard.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
data:
  deepseekjob.json: |
    {{- .Files.Get "files/grafana-dashboard.json" | trim | nindent 4 }}
{{- end }}
