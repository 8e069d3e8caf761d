{{- /*
Validates labels and annotations, which CRD rules cannot read. Jobs that are being deleted are exempt, so that finalizers
can be removed from jobs that were created before the policy.
*/ -}}
{{- if .Values.policies.install }}
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: deepseekjob-metadata
  annotations:
    helm.sh/resource-policy: keep
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: [ciuic.io]
        apiVersions: [v1alpha1]
        operations: [CREATE, UPDATE]
        resources: [deepseekjobs]
  matchConditions:
    - name: not-being-deleted
      expression: "!has(object.metadata.deletionTimestamp)"
  variables:
    - name: watchdog
      expression: object.metadata.?labels[?'ciuic.io/watchdog']
    - name: annotation
      expression: object.metadata.?annotations[?'ciuic.io/checkpoint-path']
    - name: path
      expression: object.spec.?checkpoint.?path
    - name: oldPath
      expression: >-
        oldObject == null ? optional.none()
        : oldObject.spec.?checkpoint.?path.or(oldObject.metadata.?annotations[?'ciuic.io/checkpoint-path'])
  validations:
    - expression: variables.watchdog.orValue('true') in ['true', 'false']
      messageExpression: >-
        'label ciuic.io/watchdog must be "true" or "false", not "' + variables.watchdog.orValue('')
        + '"; write ciuic.io/watchdog: "true" to turn it on'
    - expression: variables.watchdog.orValue('true') != 'false' || !has(object.spec.watchdog)
      message: >-
        label ciuic.io/watchdog is "false" but spec.watchdog is set, which enables it; remove one of the two
    - expression: >-
        !variables.annotation.hasValue() || !variables.path.hasValue()
        || variables.annotation.value() == variables.path.value()
      messageExpression: >-
        'ciuic.io/checkpoint-path is "' + variables.annotation.orValue('') + '" but spec.checkpoint.path is "'
        + variables.path.orValue('') + '"; make them equal or remove one of the two'
    - expression: >-
        !variables.annotation.hasValue() || variables.annotation.value().matches('^(s3://[a-z0-9][a-z0-9.-]{1,61}[a-z0-9](/.*)?|pvc://[a-z0-9]([a-z0-9.-]*[a-z0-9])?(/.*)?)$')
      messageExpression: >-
        'annotation ciuic.io/checkpoint-path is "' + variables.annotation.orValue('')
        + '" but must name a bucket of 3 to 63 lowercase characters; for example, use s3://my-bucket/deepseek-ckpts'
    # The CRD decides about a change of the spec. An annotation does not change the generation, so no pods would be replaced.
    - expression: >-
        !variables.oldPath.hasValue() || variables.oldPath == variables.path.or(variables.annotation)
        || oldObject.spec.?checkpoint.?path != variables.path
      messageExpression: >-
        'the checkpoint path is "' + variables.oldPath.orValue('') + '" and cannot be changed to "'
        + variables.path.or(variables.annotation).orValue('') + '" with the annotation; replace it with spec.checkpoint.path'
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: deepseekjob-metadata
  annotations:
    helm.sh/resource-policy: keep
spec:
  policyName: deepseekjob-metadata
  validationActions: [Deny]
{{- end }}
