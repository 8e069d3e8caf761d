# A disposable S3 server for `make demo CLUSTER=kubeconfig`. The build context contains a static versitygw binary.
FROM scratch
COPY versitygw /versitygw
USER 65532:65532
ENTRYPOINT ["/versitygw"]
