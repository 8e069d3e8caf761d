# Agents connect to the operator through this Service. They reconnect automatically after an operator restart.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "deepseekjob.agentServerService" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "deepseekjob.labels" . | nindent 4 }}
spec:
  selector:
    {{- include "deepseekjob.selector" . | nindent 4 }}
    # The leader adds this label to its pod. A standby is Ready but does not listen on these ports.
    ciuic.io/leader: "true"
  ports:
    - name: agent-server
      port: {{ .Values.agentServer.port }}
      targetPort: agent-server
    {{- if .Values.webhook.enabled }}
    - name: webhook
      port: {{ .Values.webhook.port }}
      targetPort: webhook
    {{- end }}
