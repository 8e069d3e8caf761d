# Makes Kustomize's `images:` and generated names reach a DeepSeekJob. Copy this directory, and list it under
# `components:`. See docs/guides/pipelines.md#kustomize.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
configurations: [fields.yaml]
