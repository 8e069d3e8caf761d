name: Demo on kind

on:
  workflow_dispatch:
  workflow_call:

permissions:
  contents: read

jobs:
  kind:
    name: make demo on kind
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@fbc6f3992d24b796d5a048ff273f7fcc4a7b6c09 # v5.1.0
        with:
          persist-credentials: false
      - uses: actions/setup-python@ece7cb06caefa5fff74198d8649806c4678c61a1 # v6.3.0
        with:
          python-version: "3.11"
      - name: Free disk space for PyTorch and the images
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet /opt/ghc /usr/local/.ghcup /opt/hostedtoolcache/CodeQL
      - name: Create a cluster with the runner's kind and Docker
        run: kind create cluster --wait 5m
      - name: Run the demo without root or a registry
        run: make demo CONTEXT=kind-kind
      - name: Run the self-test with one pod, as on a machine with one GPU
        run: PATH="$PATH:$HOME/.cache/deepseekjob/bin/current" kubectl deepseek selftest -n deepseekjob-demo --nodes 1 --accelerator cpu
      - if: ${{ failure() }}
        run: kubectl describe deepseekjobs,pods --all-namespaces
      - run: make demo-down CONTEXT=kind-kind
