{{- if eq (int .Values.agentServer.port) (int .Values.metrics.port) -}}
{{- fail (printf "agentServer.port and metrics.port are both %d; use different ports" (int .Values.agentServer.port)) -}}
{{- end -}}
{{- if and .Values.webhook.enabled (has (int .Values.webhook.port) (list (int .Values.agentServer.port) (int .Values.metrics.port))) -}}
{{- fail (printf "webhook.port is %d, which agentServer.port or metrics.port already uses; choose another port" (int .Values.webhook.port)) -}}
{{- end -}}
{{- if and .Values.hostNetwork .Values.webhook.enabled (eq (int .Values.webhook.port) 10250) -}}
{{- fail "webhook.port is 10250, which the kubelet uses on the node's network; with hostNetwork, choose another port such as 9443" -}}
{{- end -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "deepseekjob.fullname" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "deepseekjob.labels" . | nindent 4 }}
spec:
  {{- $replicas := int (required "replicaCount is missing; set it to 1 or 2" .Values.replicaCount) }}
  # Only the leader, elected through a Lease in kube-system, is active. Other replicas are standbys.
  replicas: {{ $replicas }}
  strategy:
    {{- if gt $replicas 1 }}
    type: RollingUpdate
    rollingUpdate:
      maxSurge: 0
      maxUnavailable: 1
    {{- else }}
    type: Recreate
    {{- end }}
  selector:
    matchLabels:
      {{- include "deepseekjob.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- /* A service mesh sidecar would require client certificates, which agents do not have. */}}
        {{- merge (include "deepseekjob.selector" . | fromYaml) (.Values.podLabels | default dict) (include "deepseekjob.labels" . | fromYaml) (dict "sidecar.istio.io/inject" "false") | toYaml | nindent 8 }}
      {{- with .Values.podAnnotations }}
      annotations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      serviceAccountName: {{ include "deepseekjob.fullname" . }}
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ . | quote }}
      {{- end }}
      {{- if .Values.hostNetwork }}
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      {{- end }}
      {{- $context := dict "runAsNonRoot" true "seccompProfile" (dict "type" "RuntimeDefault") }}
      {{- /* OpenShift assigns a UID range to each namespace and rejects other UIDs. */}}
      {{- if not (.Capabilities.APIVersions.Has "security.openshift.io/v1") }}
      {{- $context = merge $context (dict "runAsUser" 65532 "runAsGroup" 65532 "fsGroup" 65532) }}
      {{- end }}
      securityContext:
        {{- include "deepseekjob.override" (dict "defaults" $context "values" .Values.podSecurityContext) | nindent 8 }}
      containers:
        - name: operator
          image: {{ include "deepseekjob.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          env:
            - name: CIUIC_RELEASE_NAME
              value: {{ .Release.Name | quote }}
            - name: CIUIC_RELEASE_NAMESPACE
              value: {{ .Release.Namespace | quote }}
            - name: CIUIC_POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: CIUIC_POD_UID
              valueFrom:
                fieldRef:
                  fieldPath: metadata.uid
            - name: CIUIC_AGENT_SERVER_HOST
              value: {{ printf "%s.%s.svc" (include "deepseekjob.agentServerService" .) .Release.Namespace }}
            - name: CIUIC_AGENT_SERVER_PORT
              value: {{ .Values.agentServer.port | quote }}
            - name: CIUIC_AGENT_SERVER_CA_SECRET
              value: {{ include "deepseekjob.caSecret" . }}
            {{- if .Values.webhook.enabled }}
            - name: CIUIC_WEBHOOK_PORT
              value: {{ .Values.webhook.port | quote }}
            {{- end }}
            - name: CIUIC_METRICS_PORT
              value: {{ .Values.metrics.port | quote }}
            - name: CIUIC_METRICS_REQUIRE_TOKEN
              value: {{ include "deepseekjob.requireMetricsToken" . | quote }}
            - name: CIUIC_AGENT_IMAGE
              value: {{ include "deepseekjob.agentImage" . | quote }}
            - name: CIUIC_TRAINER_IMAGE
              value: {{ include "deepseekjob.trainerImage" . | quote }}
            - name: CIUIC_LOG_LEVEL
              value: {{ .Values.logLevel }}
            {{- if (.Values.alerts).receivers }}
            - name: CIUIC_ALERT_RECEIVERS
              value: {{ include "deepseekjob.receivers" . | quote }}
            - name: CIUIC_ALERTS_DIR
              value: /etc/deepseekjob/alerts
            {{- end }}
            {{- with .Values.badNodes }}
            - name: CIUIC_BAD_NODES
              value: {{ toJson . | quote }}
            {{- end }}
            {{- with .Values.nodeHealth }}
            - name: CIUIC_NODE_SIGNALS
              value: {{ include "deepseekjob.nodeSignals" $ | quote }}
            - name: CIUIC_MAX_FLAGGED_PERCENT
              value: {{ .maxFlaggedPercent | int | quote }}
            - name: CIUIC_MIN_SIGNAL_SECONDS
              value: {{ .minSignalSeconds | int | quote }}
            - name: CIUIC_MAX_MOVING_PODS
              value: {{ .maxMovingPods | int | quote }}
            {{- end }}
            {{- with .Values.watchNamespaces }}
            - name: CIUIC_WATCH_NAMESPACES
              value: {{ join "," . | quote }}
            {{- end }}
            {{- with .Values.requireQueueIn }}
            - name: CIUIC_QUEUE_NAMESPACES
              value: {{ join "," . | quote }}
            {{- end }}
            {{- if ((.Values.networkPolicy).jobs).enabled }}
            - name: CIUIC_JOB_NETWORK_POLICIES
              value: "true"
            {{- end }}
            {{- if (.Values.chaos).allowed }}
            - name: CIUIC_CHAOS_ALLOWED
              value: "true"
            {{- end }}
            {{- range $name, $value := .Values.extraEnv }}
            - name: {{ $name }}
              value: {{ $value | quote }}
            {{- end }}
          ports:
            - name: agent-server
              containerPort: {{ .Values.agentServer.port }}
            {{- if .Values.webhook.enabled }}
            - name: webhook
              containerPort: {{ .Values.webhook.port }}
            {{- end }}
            - name: metrics
              containerPort: {{ .Values.metrics.port }}
          # The probe also detects stale watches. Restarting the operator does not affect running jobs.
          livenessProbe:
            httpGet:
              path: /healthz
              port: metrics
            initialDelaySeconds: 10
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet:
              path: /readyz
              port: metrics
            periodSeconds: 2
            timeoutSeconds: 5
          {{- $context = dict "allowPrivilegeEscalation" false "readOnlyRootFilesystem" true "capabilities" (dict "drop" (list "ALL")) }}
          securityContext:
            {{- include "deepseekjob.override" (dict "defaults" $context "values" .Values.securityContext) | nindent 12 }}
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - name: tmp
              mountPath: /tmp
            {{- range (.Values.alerts).receivers }}
            - name: alerts-{{ .name }}
              mountPath: /etc/deepseekjob/alerts/{{ .name }}
              readOnly: true
            {{- end }}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        # Python's ssl module can load the agent server's private key only from a file.
        - name: tmp
          emptyDir:
            medium: Memory
            sizeLimit: 16Mi
        {{- range (.Values.alerts).receivers }}
        # The Secret is optional, so that the operator can start without it.
        - name: alerts-{{ .name }}
          secret:
            secretName: {{ .secretName | quote }}
            optional: true
            defaultMode: 0440
        {{- end }}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      {{- with .Values.nodeSelector }}
      nodeSelector:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.affinity }}
      affinity:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- if gt $replicas 1 }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- include "deepseekjob.selector" . | nindent 14 }}
      {{- end }}
      tolerations:
        # Reschedule quickly after a node failure, because jobs are not monitored while the operator is down.
        - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 10}
        - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 10}
        {{- with .Values.tolerations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
