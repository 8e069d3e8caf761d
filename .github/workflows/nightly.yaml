# Runs the suites of `make test SUITE=all`, each on its own machine, and the demo on kind.
name: Nightly

on:
  schedule:
    - cron: "17 19 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  suite:
    name: make test SUITE=${{ matrix.suite }}
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    strategy:
      fail-fast: false
      matrix:
        suite: [quick, slow, components, frameworks, stacks, package, pods, projects, integrations, storage, host]
    steps:
      - uses: actions/checkout@fbc6f3992d24b796d5a048ff273f7fcc4a7b6c09 # v5.1.0
        with:
          persist-credentials: false
          fetch-depth: 0 # The upgrade test starts from the last release.
      - uses: actions/setup-python@ece7cb06caefa5fff74198d8649806c4678c61a1 # v6.3.0
        with:
          python-version: "3.11"
      - name: Free disk space for PyTorch and the images
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet /opt/ghc /usr/local/.ghcup /opt/hostedtoolcache/CodeQL
      - name: Install the keys that verify the Debian base image
        run: sudo apt-get update && sudo apt-get install -y debian-archive-keyring
      - name: Run the suite as root, which the local cluster needs
        env:
          SUITE: ${{ matrix.suite }}
        run: sudo env "PATH=$PATH" make test SUITE="$SUITE" NO_SKIP=1
      - if: ${{ !cancelled() }}
        uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02 # v4.6.2
        with:
          name: reports-${{ matrix.suite }}
          path: reports/

  kind:
    uses: ./.github/workflows/kind.yaml
