# The self-contained agent, which an init container copies into every training pod. Build it from the repository root:
#   docker build -f agent/Dockerfile -t registry.example.com/ml/deepseekjob-agent:0.1.0 .
# Optional: --secret id=ca (certificate bundle), --secret id=registry (shell exports for pip) and
# --build-context wheels=DIR (local packages); none of them ends up in a layer.
ARG BASE=docker.io/library/debian:bookworm-slim

FROM scratch AS wheels

FROM ${BASE} AS tools
# ca-certificates installs openssl, which agents use to create certificates.
ARG PACKAGES="ca-certificates g++ python3 python3-venv"
RUN dpkg -s ${PACKAGES} >/dev/null 2>&1 || { \
      apt-get update && apt-get install -y --no-install-recommends ${PACKAGES} && rm -rf /var/lib/apt/lists/*; }

FROM tools AS runtime
RUN --mount=type=bind,source=requirements/agent.txt,target=/run/build/requirements.txt \
    --mount=type=bind,from=wheels,target=/run/build/wheels \
    --mount=type=secret,id=registry,target=/run/build/registry \
    --mount=type=secret,id=ca,target=/run/build/ca \
    set -eu; \
    if [ -f /run/build/registry ]; then . /run/build/registry; fi; \
    if [ -f /run/build/ca ]; then export SSL_CERT_FILE=/run/build/ca PIP_CERT=/run/build/ca; fi; \
    python3 -m venv /tmp/pip; \
    /tmp/pip/bin/pip install --quiet --no-cache-dir --no-compile --require-hashes \
      --only-binary :all: --find-links /run/build/wheels --target /ciuic/lib/site-packages -r /run/build/requirements.txt
RUN --mount=type=bind,source=agent/launcher.c,target=/run/build/launcher.c \
    --mount=type=bind,source=agent/bundle.py,target=/run/build/bundle.py \
    mkdir /ciuic/bin \
    && gcc -static -Os -s -Wall -Wextra -Werror -o /ciuic/bin/python /run/build/launcher.c \
    && python3 /run/build/bundle.py

# Scripts import `ciuic` too, with their own interpreter, so the sources are kept. Copying changes modification times,
# so the bytecode must not depend on them.
FROM tools AS packages
COPY rank/ciuic /ciuic/packages/ciuic
COPY agent/ciuic_agent /ciuic/packages/ciuic_agent
COPY store/ciuic_store /ciuic/packages/ciuic_store
COPY api/ciuic_api /ciuic/packages/ciuic_api
# The volume is read-only in the trainer container, so it must already have the mount points of other volumes.
RUN mkdir /ciuic/memory /ciuic/datasets /ciuic/disk /ciuic/checkpoints
RUN python3 -m compileall -q --invalidation-mode unchecked-hash /ciuic/packages && chmod -R a+rX /ciuic

FROM scratch
LABEL org.opencontainers.image.title="deepseekjob-agent" \
      org.opencontainers.image.description="Copies the DeepSeekJob agent into a training pod"
COPY --from=runtime /ciuic /ciuic
COPY --from=packages /ciuic /ciuic
USER 65532:65532
# This image has nothing but the bundle, so a missing dependency fails the build instead of a job.
RUN ["/ciuic/bin/python", "-c", "import subprocess, boto3, ciuic_agent.main_loop, ciuic_agent.chaos; \
import chardet, pip, pyroute2, zlib_ng.zlib_ng, ciuic_store.__main__; \
boto3.client('s3', aws_access_key_id='-', aws_secret_access_key='-'); \
subprocess.check_call(['py-spy', '--version']); subprocess.check_call(['openssl', 'version'])"]
ENTRYPOINT ["/ciuic/bin/cp", "--recursive", "--remove-destination", "--no-target-directory", "/ciuic"]
