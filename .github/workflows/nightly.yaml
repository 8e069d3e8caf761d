# Runs the suites of `make test SUITE=all`, each on its own machine. The release workflow calls this one as its gate.
name: Nightly

on:
  schedule:
    - cron: "17 19 * * *"
  workflow_dispatch:
  workflow_call:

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
        suite: [default, components, frameworks, pods, integrations, host]
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          fetch-depth: 0 # The upgrade test starts from the last release.
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - name: Free disk space for PyTorch and the images
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet /opt/ghc /usr/local/.ghcup /opt/hostedtoolcache/CodeQL
      - name: Install the keys that verify the Debian base image
        run: sudo apt-get update && sudo apt-get install -y debian-archive-keyring
      - name: Run the suite as root, which the local cluster needs
        env:
          SUITE: ${{ matrix.suite }}
        run: sudo env "PATH=$PATH" make test SUITE="$SUITE"
      - if: ${{ !cancelled() }}
        uses: actions/upload-artifact@v4
        with:
          name: reports-${{ matrix.suite }}
          path: reports/
