{{- /* Names include the release name, so that releases do not collide, even in kube-system. */ -}}

{{- define "deepseekjob.fullname" -}}
{{- $pattern := ternary "^[a-z][a-z0-9-]*$" "^[a-z0-9-]*$" (semverCompare "<1.36-0" .Capabilities.KubeVersion.Version) -}}
{{- if not (or .Values.fullnameOverride (regexMatch $pattern .Release.Name)) -}}
{{- fail (printf "the release name %s is not a valid Service name; choose a name that begins with a letter and has no dot" .Release.Name) -}}
{{- end -}}
{{- if .Values.fullnameOverride -}}
{{- .Values.fullnameOverride -}}
{{- else if contains .Chart.Name .Release.Name -}}
{{- .Release.Name | trunc 50 | trimSuffix "-" -}}
{{- else -}}
{{- printf "%s-%s" .Release.Name .Chart.Name | trunc 50 | trimSuffix "-" -}}
{{- end -}}
{{- end -}}

{{- /* The name for objects outside the release namespace. */ -}}
{{- define "deepseekjob.clusterName" -}}
{{- printf "%s.%s" .Release.Namespace (include "deepseekjob.fullname" .) -}}
{{- end -}}

{{- /* The full name has at most 50 characters, so this fits the 63-character limit for Services. */ -}}
{{- define "deepseekjob.agentServerService" -}}
{{- printf "%s-agent-server" (include "deepseekjob.fullname" .) -}}
{{- end -}}

{{- define "deepseekjob.caSecret" -}}
{{- printf "%s-agent-server-ca" (include "deepseekjob.fullname" .) -}}
{{- end -}}

{{- define "deepseekjob.metricsTokenSecret" -}}
{{- printf "%s-metrics-token" (include "deepseekjob.fullname" .) -}}
{{- end -}}

{{- /* "true" or "false". The value is missing after `helm upgrade --reuse-values` from a chart without it. */ -}}
{{- define "deepseekjob.requireMetricsToken" -}}
{{- ne (toString .Values.metrics.requireToken) "false" -}}
{{- end -}}

{{- /* The tag of an image. A released chart adds its digest, because nodes do not pull a tag that they already have. */ -}}
{{- define "deepseekjob.tag" -}}
{{- $digest := get (.root.Files.Get "files/digests.json" | default "{}" | fromJson) .name -}}
{{- if .root.Values.image.tag -}}
{{- .root.Values.image.tag -}}
{{- else if $digest -}}
{{- printf "%s@%s" .root.Chart.AppVersion $digest -}}
{{- else -}}
{{- .root.Chart.AppVersion -}}
{{- end -}}
{{- end -}}

{{- /* An image next to the operator's. */ -}}
{{- define "deepseekjob.siblingImage" -}}
{{- printf "%s:%s" (regexReplaceAll "[^/]+$" .root.Values.image.repository .name) (include "deepseekjob.tag" .) -}}
{{- end -}}

{{- define "deepseekjob.agentImage" -}}
{{- .Values.agentImage | default (include "deepseekjob.siblingImage" (dict "root" . "name" "deepseekjob-agent")) -}}
{{- end -}}

{{- define "deepseekjob.trainerImage" -}}
{{- if .Values.trainerImage -}}
{{- .Values.trainerImage -}}
{{- else if hasKey (.Files.Get "files/digests.json" | default "{}" | fromJson) "deepseek-train" -}}
{{- include "deepseekjob.siblingImage" (dict "root" . "name" "deepseek-train") -}}
{{- end -}}
{{- end -}}

{{- define "deepseekjob.image" -}}
{{- if .Values.image.digest -}}
{{- printf "%s@%s" .Values.image.repository .Values.image.digest -}}
{{- else if regexMatch ":[^/]*$" .Values.image.repository -}}
{{- fail (printf "image.repository is %s; write its tag as image.tag" .Values.image.repository) -}}
{{- else -}}
{{- printf "%s:%s" .Values.image.repository (include "deepseekjob.tag" (dict "root" . "name" "deepseekjob-operator")) -}}
{{- end -}}
{{- end -}}

{{- define "deepseekjob.selector" -}}
app.kubernetes.io/name: {{ .Chart.Name }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{- define "deepseekjob.labels" -}}
{{ include "deepseekjob.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version }}
{{- range $name, $value := .Values.commonLabels }}
{{- if has $name (list "app.kubernetes.io/name" "app.kubernetes.io/instance" "app.kubernetes.io/version" "app.kubernetes.io/managed-by" "helm.sh/chart") }}
{{- fail (printf "commonLabels has %s, which the chart sets itself; remove it" $name) }}
{{- end }}
{{ $name }}: {{ $value | quote }}
{{- end }}
{{- end -}}

{{- /* Merges the keys of `values` over `defaults`. Helm's own merge would ignore false and 0. */ -}}
{{- define "deepseekjob.override" -}}
{{- $result := .defaults -}}
{{- range $name, $value := .values -}}
{{- $_ := set $result $name $value -}}
{{- end -}}
{{- toYaml $result -}}
{{- end -}}

{{- /* The alert receivers as JSON for the operator. Their Secrets are mounted separately. */ -}}
{{- define "deepseekjob.receivers" -}}
{{- $receivers := list -}}
{{- $names := dict -}}
{{- range (.Values.alerts).receivers -}}
{{- if hasKey $names .name -}}
{{- fail (printf "alerts.receivers has two receivers named %s; use unique names" .name) -}}
{{- end -}}
{{- if not .namespaces -}}
{{- fail (printf "alerts.receivers: %s has no namespaces. Alerts quote the output of jobs, so list the namespaces whose alerts it may get, or write [\"*\"] for all" .name) -}}
{{- end -}}
{{- $_ := set $names .name true -}}
{{- $receivers = append $receivers (merge (omit . "secretName") (dict "language" "en")) -}}
{{- end -}}
{{- $receivers | toJson -}}
{{- end -}}

{{- /* The table of health signals as a JSON list: the administrator's rows, then those of the enabled presets. */}}
{{- define "deepseekjob.nodeSignals" -}}
{{- $rows := list -}}
{{- range $index, $row := (.Values.nodeHealth).signals -}}
{{- $field := printf "nodeHealth.signals[%d]" $index -}}
{{- if and (hasKey $row "noticeSeconds") (ne $row.action "Leave") -}}
{{- fail (printf "%s has noticeSeconds and the action %s; noticeSeconds announces a termination, so use Leave or remove it" $field $row.action) -}}
{{- end -}}
{{- if and (hasKey $row "noticeSeconds") (or $row.gpuFault (has $row.source (list "Device" "Ascend"))) -}}
{{- fail (printf "%s has noticeSeconds, which applies to a whole node; remove it from rows about devices" $field) -}}
{{- end -}}
{{- if and $row.gpuFault (has $row.source (list "Device" "Ascend")) -}}
{{- fail (printf "%s has gpuFault, but the source %s already names the device; remove gpuFault" $field $row.source) -}}
{{- end -}}
{{- $allowed := get (dict "Condition" (list "True" "False" "Unknown") "Device" (list "Unhealthy" "Unknown")) $row.source -}}
{{- range $row.values -}}
{{- if and $allowed (not (has . $allowed)) -}}
{{- fail (printf "%s.values contains %q, which a %s never has; use %s" $field . $row.source (join " or " $allowed)) -}}
{{- end -}}
{{- end -}}
{{- $rows = append $rows $row -}}
{{- end -}}
{{- $presets := .Files.Get "files/node-signals.yaml" | fromYaml -}}
{{- range $name, $enabled := (.Values.nodeHealth).presets -}}
{{- if not (hasKey $presets $name) -}}
{{- fail (printf "nodeHealth.presets.%s is not a preset; use %s" $name (keys $presets | sortAlpha | join ", ")) -}}
{{- end -}}
{{- if $enabled -}}
{{- $rows = concat $rows (get $presets $name) -}}
{{- end -}}
{{- end -}}
{{- toJson $rows -}}
{{- end -}}
