{{- /* A job in another namespace would never get a status, so it is rejected. */ -}}
{{- if and .Values.watchNamespaces .Values.policies.install }}
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: deepseekjob-namespaces
  labels:
    {{- include "deepseekjob.labels" . | nindent 4 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: [ciuic.io]
        apiVersions: [v1alpha1]
        operations: [CREATE]
        resources: [deepseekjobs]
  validations:
    - expression: {{ printf "request.namespace in %s" (toJson .Values.watchNamespaces) | quote }}
      messageExpression: >-
        'the operator does not watch namespace ' + request.namespace
        + '; use another namespace, or ask an administrator to add it to the chart value watchNamespaces'
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: deepseekjob-namespaces
  labels:
    {{- include "deepseekjob.labels" . | nindent 4 }}
spec:
  policyName: deepseekjob-namespaces
  validationActions: [Deny]
{{- end }}
