{{- /*
Moves the label ciuic.io/checkpoint-path into spec.checkpoint.path. The operator sets caBundle. The field is omitted here so that
`helm upgrade` and `kubectl apply` leave it unchanged.
*/ -}}
{{- if .Values.webhook.enabled }}
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
metadata:
  name: deepseekjob-checkpoint-label
  labels:
    {{- include "deepseekjob.labels" . | nindent 4 }}
webhooks:
  - name: checkpoint-label.ciuic.io
    admissionReviewVersions: [v1]
    sideEffects: None
    failurePolicy: Fail
    timeoutSeconds: 30 # During a flood, requests wait for their turn.
    clientConfig:
      service:
        name: {{ include "deepseekjob.agentServerService" . }}
        namespace: {{ .Release.Namespace | quote }}
        port: {{ .Values.webhook.port }}
        path: /checkpoint-label
    rules:
      - apiGroups: [ciuic.io]
        apiVersions: [v1alpha1]
        operations: [CREATE, UPDATE]
        resources: [deepseekjobs]
        scope: Namespaced
    # Jobs without the label never depend on the webhook.
    objectSelector:
      matchExpressions:
        - {key: ciuic.io/checkpoint-path, operator: Exists}
    # Removing a finalizer is an update and must always succeed.
    matchConditions:
      - name: not-being-deleted
        expression: "!has(object.metadata.deletionTimestamp)"
{{- end }}
