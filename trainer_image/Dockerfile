# The trainer and its offline commands, with torch, DeepSpeed and transformers. Build it from the repository root:
#   docker build -f trainer_image/Dockerfile -t registry.example.com/ml/deepseek-train:latest .
# For NVIDIA drivers older than 580, add --build-arg CUDA=12.
# For a small x86-64 image without GPU support, add --build-arg CUDA=none --build-arg CUDA_OPS=0.
# Optional: --secret id=ca (certificate bundle), --secret id=registry (shell exports for uv and pip) and
# --build-context wheels=DIR (local packages); none of them ends up in a layer.
ARG BASE=docker.io/library/debian:bookworm-slim
ARG CUDA=13
ARG CUDA_OPS=1
ARG CONDA_CHANNEL=conda-forge
ARG RATTLER=py-rattler==0.30.0
ARG MARCH_X86_64=x86-64-v3
ARG MARCH_AARCH64=armv8-a

FROM scratch AS wheels

FROM scratch AS lock-cuda12
COPY requirements/trainer-cuda12.txt /requirements.txt

FROM scratch AS lock-cuda13
COPY requirements/trainer.txt /requirements.txt

FROM scratch AS lock-cudanone
COPY requirements/demo.txt /requirements.txt
COPY requirements/conda/demo.lock /

FROM lock-cuda${CUDA} AS lock

FROM ${BASE} AS system
# DeepSpeed and Triton need g++ and python3-dev for JIT compilation. NCCL loads libibverbs for InfiniBand and RoCE.
# ibverbs-utils, infiniband-diags and perftest are RDMA diagnostic tools. bible-kjv is public-domain sample text.
ARG PACKAGES="bible-kjv ca-certificates g++ ibverbs-providers ibverbs-utils infiniband-diags iproute2 libibverbs1 \
perftest python3 python3-dev python3-venv"
RUN dpkg -s ${PACKAGES} >/dev/null 2>&1 || { \
      apt-get update && apt-get install -y --no-install-recommends ${PACKAGES} && rm -rf /var/lib/apt/lists/*; }

ARG UV=uv==0.13.9

FROM system AS libraries-cudanone
ARG CONDA_CHANNEL
ARG RATTLER
RUN --mount=type=bind,from=lock,target=/run/build/lock \
    --mount=type=bind,source=trainer_image/install_cpu_torch.py,target=/run/build/install_cpu_torch.py \
    --mount=type=bind,from=wheels,target=/run/build/wheels \
    --mount=type=secret,id=registry,target=/run/build/registry \
    --mount=type=secret,id=ca,target=/run/build/ca \
    set -eu; \
    if [ -f /run/build/registry ]; then . /run/build/registry; fi; \
    if [ -f /run/build/ca ]; then export SSL_CERT_FILE=/run/build/ca PIP_CERT=/run/build/ca MAMBA_SSL_VERIFY=/run/build/ca; fi; \
    python3 -m venv /tmp/uv; \
    /tmp/uv/bin/pip install --quiet --no-cache-dir --find-links /run/build/wheels "${UV}" "${RATTLER}"; \
    HOME=/tmp /tmp/uv/bin/python /run/build/install_cpu_torch.py /run/build/lock/demo.lock "${CONDA_CHANNEL}" /opt/ciuic/venv; \
    awk '/^[a-z0-9]/ { keep = !/^deepspeed==/ } keep' /run/build/lock/requirements.txt > /tmp/without-deepspeed.txt; \
    /tmp/uv/bin/uv pip install --python /opt/ciuic/venv/bin/python --no-cache --no-deps --require-hashes \
      --find-links /run/build/wheels --requirements /tmp/without-deepspeed.txt; \
    find /tmp -mindepth 1 -delete

FROM system AS libraries-cuda13
RUN --mount=type=bind,from=lock,source=requirements.txt,target=/run/build/requirements.txt \
    --mount=type=bind,from=wheels,target=/run/build/wheels \
    --mount=type=secret,id=registry,target=/run/build/registry \
    --mount=type=secret,id=ca,target=/run/build/ca \
    set -eu; \
    if [ -f /run/build/registry ]; then . /run/build/registry; fi; \
    if [ -f /run/build/ca ]; then export SSL_CERT_FILE=/run/build/ca PIP_CERT=/run/build/ca; fi; \
    python3 -m venv /tmp/uv; \
    /tmp/uv/bin/pip install --quiet --no-cache-dir --find-links /run/build/wheels "${UV}"; \
    python3 -m venv --without-pip /opt/ciuic/venv; \
    awk '/^[a-z0-9]/ { keep = !/^deepspeed==/ } keep' /run/build/requirements.txt > /tmp/without-deepspeed.txt; \
    /tmp/uv/bin/uv pip install --python /opt/ciuic/venv/bin/python --no-cache --no-deps --require-hashes \
      --compile-bytecode --find-links /run/build/wheels --requirements /tmp/without-deepspeed.txt; \
    rm -rf /tmp/*

# Only the lock file differs.
FROM libraries-cuda13 AS libraries-cuda12

# Build DeepSpeed against the installed torch, with the CPU ops that scripts would otherwise compile in every pod.
# These baselines replace -march=native, which would tie the image to the build machine's CPU.
FROM libraries-cuda${CUDA} AS dependencies
ARG MARCH_X86_64
ARG MARCH_AARCH64
RUN --mount=type=bind,from=lock,source=requirements.txt,target=/run/build/requirements.txt \
    --mount=type=bind,source=trainer_image/baseline-c++,target=/run/build/baseline-c++ \
    --mount=type=bind,from=wheels,target=/run/build/wheels \
    --mount=type=secret,id=registry,target=/run/build/registry \
    --mount=type=secret,id=ca,target=/run/build/ca \
    set -eu; \
    if [ -f /run/build/registry ]; then . /run/build/registry; fi; \
    if [ -f /run/build/ca ]; then export SSL_CERT_FILE=/run/build/ca PIP_CERT=/run/build/ca; fi; \
    python3 -m venv /tmp/uv; \
    /tmp/uv/bin/pip install --quiet --no-cache-dir --find-links /run/build/wheels "${UV}"; \
    mkdir /tmp/compiler; \
    for name in c++ g++ gcc; do install -m 755 /run/build/baseline-c++ /tmp/compiler/$name; done; \
    export PATH=/tmp/compiler:/opt/ciuic/venv/bin:$PATH MARCH_X86_64 MARCH_AARCH64 DS_ENABLE_NINJA=1; \
    export DS_ACCELERATOR=cpu DS_BUILD_SHM_COMM=1 DS_BUILD_CPU_ADAM=1 DS_BUILD_FUSED_ADAM=1; \
    /tmp/uv/bin/uv pip install --python /opt/ciuic/venv/bin/python --no-cache --no-deps --require-hashes \
      --find-links /run/build/wheels --no-build-isolation --requirements /run/build/requirements.txt; \
    python -m compileall -q /opt/ciuic/venv/lib/python3.??/site-packages/deepspeed; \
    rm -rf /tmp/*
# Load the ops, so that a broken one fails the build instead of a training job. The imports also write the missing
# bytecode of the modules that a job uses.
RUN HOME=/tmp DS_ACCELERATOR=cpu /opt/ciuic/venv/bin/python -c "import boto3, chardet, peft; from transformers import Trainer; \
from deepspeed.ops.adam import cpu_adam_op, fused_adam_op; from deepspeed.ops.comm import deepspeed_shm_comm_op" \
    && find /tmp -mindepth 1 -delete
ENV PATH=/opt/ciuic/venv/bin:$PATH \
    PYTHONUNBUFFERED=1 \
    PYTHONDONTWRITEBYTECODE=1 \
    LD_LIBRARY_PATH=/usr/local/nvidia/lib:/usr/local/nvidia/lib64 \
    NVIDIA_DRIVER_CAPABILITIES=compute,utility

# Write the sample text with one verse per line and without verse numbers.
RUN mkdir -p /opt/ciuic/data && bible -f 'gen1:1-rev22:21' </dev/null | cut -d' ' -f2- > /opt/ciuic/data/kjv.txt \
    && test "$(wc -c < /opt/ciuic/data/kjv.txt)" -gt 4000000

FROM scratch AS cuda-ops-0

# Compile FusedAdam for CUDA, which DeepSpeed selects for Adam. The compiler stays in this stage. This takes several minutes
# and needs x86-64, so the local cluster, which has no GPUs, skips it with CUDA_OPS=0.
FROM dependencies AS cuda-compiler
ARG CUDA
ARG CONDA_CHANNEL
ARG RATTLER
RUN --mount=type=bind,source=trainer_image/deepspeed_ops/download_nvcc.py,target=/run/build/download_nvcc.py \
    --mount=type=bind,from=wheels,target=/run/build/wheels \
    --mount=type=secret,id=registry,target=/run/build/registry \
    --mount=type=secret,id=ca,target=/run/build/ca \
    set -eu; \
    if [ "$(uname -m)" != x86_64 ]; then echo "The CUDA ops need x86-64. Add --build-arg CUDA_OPS=0." >&2; exit 1; fi; \
    if [ -f /run/build/registry ]; then . /run/build/registry; fi; \
    if [ -f /run/build/ca ]; then export SSL_CERT_FILE=/run/build/ca PIP_CERT=/run/build/ca; fi; \
    python3 -m venv /tmp/rattler; \
    /tmp/rattler/bin/pip install --quiet --no-cache-dir --find-links /run/build/wheels "${RATTLER}"; \
    /tmp/rattler/bin/python /run/build/download_nvcc.py "${CUDA}" "${CONDA_CHANNEL}" /opt/cuda
# The default is every architecture that PyTorch supports.
ARG TORCH_CUDA_ARCH_LIST
RUN --mount=type=bind,source=trainer_image/deepspeed_ops/compile_fused_adam.py,target=/run/build/compile_fused_adam.py \
    mkdir /ops && CUDA_HOME=/opt/cuda DS_ACCELERATOR=cpu python /run/build/compile_fused_adam.py /ops \
    && PYTHONPATH=/ops python -c "import torch, fused_adam_op"

FROM scratch AS cuda-ops-1
COPY --from=cuda-compiler /ops /

FROM cuda-ops-${CUDA_OPS} AS cuda-ops

FROM dependencies
# pip needs git for some requirements, and the other tools are for `kubectl deepseek exec`. They come after PyTorch, so that
# a change to this list does not rebuild it.
ARG TOOLS="curl git less nano procps vim-tiny"
RUN --mount=type=bind,from=wheels,target=/run/build/wheels \
    --mount=type=secret,id=registry,target=/run/build/registry \
    --mount=type=secret,id=ca,target=/run/build/ca,mode=0444 \
    set -eu; \
    if [ -f /run/build/registry ]; then . /run/build/registry; fi; \
    if [ -f /run/build/ca ]; then export PIP_CERT=/run/build/ca APT_CA=-oAcquire::https::CaInfo=/run/build/ca; fi; \
    apt-get ${APT_CA:-} update; \
    apt-get ${APT_CA:-} install -y --no-install-recommends ${TOOLS}; \
    /usr/bin/python3 -m venv /tmp/uv; \
    /tmp/uv/bin/pip install --quiet --no-cache-dir --find-links /run/build/wheels "${UV}"; \
    mv /tmp/uv/bin/uv /usr/local/bin; \
    rm -rf /tmp/* /var/lib/apt/lists/*
RUN --mount=type=bind,source=trainer_image/deepspeed_ops/install_ops.py,target=/run/build/install_ops.py \
    --mount=type=bind,from=cuda-ops,target=/run/build/cuda-ops \
    python /run/build/install_ops.py /run/build/cuda-ops

# torch looks up the user's name. The home directory is /tmp so that caches are writable for any runAsUser.
RUN groupadd --gid 65532 trainer && useradd --uid 65532 --gid 65532 --no-log-init --home-dir /tmp trainer
ARG MARCH_X86_64
ARG MARCH_AARCH64
LABEL org.opencontainers.image.title="deepseek-train" \
      org.opencontainers.image.description="ZeRO-3 trainer of a DeepSeekJob's rank pods" \
      io.ciuic.march.x86_64="${MARCH_X86_64}" \
      io.ciuic.march.aarch64="${MARCH_AARCH64}"

# The project code is copied last, so that code changes rebuild in seconds. The ranks of the built-in trainer run this copy.
# A .pth file finds it even if a job sets PYTHONPATH. The two programs put it first, because a `command` gets the agent's copy.
COPY rank/ciuic /opt/ciuic/lib/ciuic
COPY store/ciuic_store /opt/ciuic/lib/ciuic_store
COPY api/ciuic_api /opt/ciuic/lib/ciuic_api
COPY trainer_image/ciuic_trainer /opt/ciuic/lib/ciuic_trainer
RUN echo /opt/ciuic/lib > "$(python -c 'import site; print(site.getsitepackages()[0])')/deepseekjob.pth" \
    && python -m compileall -q /opt/ciuic/lib \
    && for name in tokenize export; do \
         printf '#!/bin/sh\nPYTHONPATH=/opt/ciuic/lib${PYTHONPATH:+:$PYTHONPATH} exec python -m ciuic_trainer.commands.%s "$@"\n' \
           "$name" > "/opt/ciuic/venv/bin/ciuic-$name"; \
       done \
    && chmod 755 /opt/ciuic/venv/bin/ciuic-* \
    && ciuic-tokenize /opt/ciuic/data/kjv.txt /opt/ciuic/data/kjv \
    && chmod -R a+rX /opt/ciuic/lib /opt/ciuic/data/kjv

ENV HOME=/tmp
WORKDIR /tmp
USER 65532:65532
