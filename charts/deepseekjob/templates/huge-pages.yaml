{{- $settings := .Values.transparentHugePages | default dict }}
{{- if or $settings.enabled $settings.defrag }}
{{- /* These labels must not match the selectors of the operator's Deployment and Service. */}}
{{- $labels := dict "app.kubernetes.io/name" "deepseekjob-huge-pages" "app.kubernetes.io/instance" .Release.Name }}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ include "deepseekjob.fullname" . }}-huge-pages
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "deepseekjob.labels" . | nindent 4 }}
spec:
  selector:
    matchLabels:
      {{- toYaml $labels | nindent 6 }}
  updateStrategy:
    rollingUpdate:
      maxUnavailable: 25%
  template:
    metadata:
      labels:
        {{- toYaml $labels | nindent 8 }}
        sidecar.istio.io/inject: "false"
    spec:
      automountServiceAccountToken: false
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ . | quote }}
      {{- end }}
      nodeSelector:
        {{- merge (dict) ($settings.nodeSelector | default dict) (dict "kubernetes.io/os" "linux") | toYaml | nindent 8 }}
      {{- with $settings.tolerations }}
      tolerations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: huge-pages
          image: {{ include "deepseekjob.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [python, -m, ciuic_operator.huge_pages]
          args:
            - --sysfs=/host/settings
            - --state=/host/state
            - --enabled={{ $settings.enabled }}
            - --defrag={{ $settings.defrag }}
          terminationMessagePolicy: FallbackToLogsOnError
          resources:
            requests: {cpu: 1m, memory: 16Mi}
            limits: {memory: 64Mi}
          # Root owns the settings, so writing them needs no capability.
          securityContext:
            runAsUser: 0
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
            seccompProfile: {type: RuntimeDefault}
            seLinuxOptions: {type: spc_t}
          volumeMounts:
            - {name: settings, mountPath: /host/settings}
            - {name: state, mountPath: /host/state}
      volumes:
        - name: settings
          hostPath: {path: /sys/kernel/mm/transparent_hugepage, type: Directory}
        - name: state
          hostPath: {path: /run/deepseekjob-huge-pages, type: DirectoryOrCreate}
{{- end }}
