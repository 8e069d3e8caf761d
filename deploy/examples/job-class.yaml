# Gives the jobs of namespace `default` a bucket and its keys. See docs/cluster/operations.md#job-classes.
apiVersion: ciuic.io/v1alpha1
kind: DeepSeekJobClass
metadata:
  name: standard
spec:
  defaultFor: [default]
  checkpoint:
    path: s3://my-bucket/runs # a job may name another path in this bucket
    secretName: s3-credentials # AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, in each of these namespaces
    s3: {endpoint: "https://s3.example.com"} # remove this line for AWS; see docs/cluster/storage.md
