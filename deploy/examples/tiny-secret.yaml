# Credentials for the local cluster's temporary S3 store, used by tiny.yaml.
apiVersion: v1
kind: Secret
metadata:
  name: tiny-s3
type: Opaque
stringData:
  AWS_ACCESS_KEY_ID: deepseek
  AWS_SECRET_ACCESS_KEY: deepseek-secret
