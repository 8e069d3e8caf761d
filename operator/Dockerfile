# The operator image. Build it from the repository root:
#   docker build -f operator/Dockerfile -t registry.example.com/ml/deepseekjob-operator:0.1.0 .
# Optional: --secret id=ca (certificate bundle), --secret id=registry (shell exports for uv and pip) and
# --build-context wheels=DIR (local packages); none of them ends up in a layer.
ARG BASE=docker.io/library/debian:bookworm-slim

FROM scratch AS wheels

FROM ${BASE} AS dependencies
ARG PACKAGES="ca-certificates python3 python3-venv"
RUN dpkg -s ${PACKAGES} >/dev/null 2>&1 || { \
      apt-get update && apt-get install -y --no-install-recommends ${PACKAGES} && rm -rf /var/lib/apt/lists/*; }

ARG UV=uv==0.13.9
RUN --mount=type=bind,source=requirements/operator.txt,target=/run/build/requirements.txt \
    --mount=type=bind,from=wheels,target=/run/build/wheels \
    --mount=type=secret,id=registry,target=/run/build/registry \
    --mount=type=secret,id=ca,target=/run/build/ca \
    set -eu; \
    if [ -f /run/build/registry ]; then . /run/build/registry; fi; \
    if [ -f /run/build/ca ]; then export SSL_CERT_FILE=/run/build/ca PIP_CERT=/run/build/ca; fi; \
    python3 -m venv /tmp/uv; \
    /tmp/uv/bin/pip install --quiet --no-cache-dir --find-links /run/build/wheels "${UV}"; \
    python3 -m venv --without-pip /opt/ciuic/venv; \
    /tmp/uv/bin/uv pip install --python /opt/ciuic/venv/bin/python --no-cache --require-hashes --compile-bytecode \
      --find-links /run/build/wheels --requirements /run/build/requirements.txt; \
    rm -rf /tmp/uv

ENV PATH=/opt/ciuic/venv/bin:$PATH \
    PYTHONPATH=/opt/ciuic/lib \
    PYTHONUNBUFFERED=1 \
    PYTHONDONTWRITEBYTECODE=1

FROM dependencies
LABEL org.opencontainers.image.title="deepseekjob-operator" \
      org.opencontainers.image.description="Runs DeepSeekJobs: creates the rank pods and recovers from failures automatically"

# The project code is copied last, so that code changes rebuild in seconds.
COPY rank/ciuic /opt/ciuic/lib/ciuic
COPY api/ciuic_api /opt/ciuic/lib/ciuic_api
COPY operator/ciuic_operator /opt/ciuic/lib/ciuic_operator
RUN python -m compileall -q /opt/ciuic/lib && chmod -R a+rX /opt/ciuic/lib

USER 65532:65532
# A file that this user cannot read fails the build instead of the Deployment.
RUN python -c "import ciuic_operator.process"
ENTRYPOINT ["python", "-m", "ciuic_operator"]
