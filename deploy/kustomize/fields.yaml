# The fields that name an image or another object. Kustomize finds the images in `podTemplate` by itself.
# The names in a class are left alone, because they refer to objects in each of its namespaces.
images:
  - {kind: DeepSeekJob, path: spec/image}
  - {kind: DeepSeekJobClass, path: spec/image}
nameReference:
  - kind: ConfigMap
    fieldSpecs:
      - {kind: DeepSeekJob, path: spec/env/valueFrom/configMapKeyRef/name}
      - {kind: DeepSeekJob, path: spec/podTemplate/spec/containers/env/valueFrom/configMapKeyRef/name}
      - {kind: DeepSeekJob, path: spec/podTemplate/spec/containers/envFrom/configMapRef/name}
      - {kind: DeepSeekJob, path: spec/podTemplate/spec/initContainers/env/valueFrom/configMapKeyRef/name}
      - {kind: DeepSeekJob, path: spec/podTemplate/spec/initContainers/envFrom/configMapRef/name}
      - {kind: DeepSeekJob, path: spec/podTemplate/spec/volumes/configMap/name}
      - {kind: DeepSeekJob, path: spec/podTemplate/spec/volumes/projected/sources/configMap/name}
  - kind: Secret
    fieldSpecs:
      - {kind: DeepSeekJob, path: spec/checkpoint/secretName}
      - {kind: DeepSeekJob, path: spec/packageIndex/secretName}
      - {kind: DeepSeekJob, path: spec/env/valueFrom/secretKeyRef/name}
      - {kind: DeepSeekJob, path: spec/podTemplate/spec/containers/env/valueFrom/secretKeyRef/name}
      - {kind: DeepSeekJob, path: spec/podTemplate/spec/containers/envFrom/secretRef/name}
      - {kind: DeepSeekJob, path: spec/podTemplate/spec/initContainers/env/valueFrom/secretKeyRef/name}
      - {kind: DeepSeekJob, path: spec/podTemplate/spec/initContainers/envFrom/secretRef/name}
      - {kind: DeepSeekJob, path: spec/podTemplate/spec/imagePullSecrets/name}
      - {kind: DeepSeekJob, path: spec/podTemplate/spec/volumes/secret/secretName}
      - {kind: DeepSeekJob, path: spec/podTemplate/spec/volumes/projected/sources/secret/name}
      - {kind: DeepSeekJob, path: spec/podTemplate/spec/volumes/csi/nodePublishSecretRef/name}
  - kind: PersistentVolumeClaim
    fieldSpecs:
      - {kind: DeepSeekJob, path: spec/podTemplate/spec/volumes/persistentVolumeClaim/claimName}
  - kind: ServiceAccount
    fieldSpecs:
      - {kind: DeepSeekJob, path: spec/podTemplate/spec/serviceAccountName}
  - kind: PriorityClass
    fieldSpecs:
      - {kind: DeepSeekJob, path: spec/podTemplate/spec/priorityClassName}
  - kind: ResourceClaimTemplate
    fieldSpecs:
      - {kind: DeepSeekJob, path: spec/network/rdma/resourceClaimTemplateName}
      - {kind: DeepSeekJob, path: spec/podTemplate/spec/resourceClaims/resourceClaimTemplateName}
  - kind: DeepSeekJobClass
    fieldSpecs:
      - {kind: DeepSeekJob, path: spec/className}
