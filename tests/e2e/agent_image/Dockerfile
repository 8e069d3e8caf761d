# A small image with the agent but without torch, for tests of pod and node failures. Build it from the repository root:
#   deploy/localcluster build-image NAME --file tests/e2e/agent_image/Dockerfile --context .
ARG BASE=docker.io/library/debian:bookworm-slim

FROM scratch AS wheels

FROM ${BASE}
# The packages from the trainer's lock file that the agent needs, including their dependencies.
ARG WANTED="aiohappyeyeballs aiohttp aiosignal attrs boto3 botocore frozenlist google-re2 idna jmespath msgspec multidict nvidia-ml-py propcache psutil python-dateutil s3transfer six typing-extensions urllib3 yarl"
ARG UV=uv==0.13.9
RUN --mount=type=bind,source=requirements/trainer.txt,target=/run/build/requirements.txt \
    --mount=type=bind,from=wheels,target=/run/build/wheels \
    --mount=type=secret,id=registry,target=/run/build/registry \
    --mount=type=secret,id=ca,target=/run/build/ca \
    set -eu; \
    if [ -f /run/build/registry ]; then . /run/build/registry; fi; \
    if [ -f /run/build/ca ]; then export SSL_CERT_FILE=/run/build/ca PIP_CERT=/run/build/ca; fi; \
    python3 -m venv /tmp/uv; \
    /tmp/uv/bin/pip install --quiet --no-cache-dir --find-links /run/build/wheels "${UV}"; \
    python3 -m venv --without-pip /opt/ciuic/venv; \
    awk -v wanted=" ${WANTED} " '/^[a-z0-9]/ { split($1, name, "=="); keep = index(wanted, " " name[1] " ") } keep' \
      /run/build/requirements.txt > /tmp/requirements.txt; \
    /tmp/uv/bin/uv pip install --python /opt/ciuic/venv/bin/python --no-cache --no-deps --require-hashes \
      --compile-bytecode --find-links /run/build/wheels --requirements /tmp/requirements.txt; \
    rm -rf /tmp/uv /tmp/requirements.txt
ENV PATH=/opt/ciuic/venv/bin:$PATH \
    PYTHONPATH=/opt/ciuic/lib \
    PYTHONUNBUFFERED=1
COPY operator/ciuic_api /opt/ciuic/lib/ciuic_api
COPY trainer_image/ciuic_trainer /opt/ciuic/lib/ciuic_trainer
RUN python -m compileall -q /opt/ciuic/lib
ENTRYPOINT ["python", "-m", "ciuic_trainer.agent"]
