#!/bin/sh
# krew installs this file as kubectl-deepseek. krew only unpacks archives, so the first run creates the Python environment.
# The environment is in the plugin's directory, which krew deletes when it upgrades or uninstalls the plugin.
set -eu
here=$(dirname "$(readlink -f "$0")")

fail() {
    echo "error: $*" >&2
    exit 1
}

find_python() {
    for name in python3 python3.11 python3.12 python3.13 python3.14; do
        if "$name" -c 'import sys; sys.exit(sys.version_info < (3, 11))' 2>/dev/null; then
            echo "$name"
            return
        fi
    done
    fail "kubectl deepseek needs Python 3.11 or later, but found none on PATH. Install it and try again."
}

# The link to Python is broken if that Python was uninstalled.
if [ ! -x "$here/venv/bin/python" ]; then
    python=$(find_python)
    echo "Installing the Python packages of kubectl deepseek. Only the first run does this." >&2
    # Each run has its own directory, so a concurrent or interrupted run never uses an incomplete environment.
    venv=$(mktemp -d "$here/venv.XXXXXX") || fail "Cannot write to $here. Run the plugin once as the user who installed it."
    trap 'rm -rf "$venv"' EXIT
    trap 'exit 130' HUP INT TERM
    "$python" -I -m venv "$venv" >&2 ||
        fail "Cannot create a Python environment. On Debian and Ubuntu, install the package python3-venv."
    install_packages() {
        "$venv/bin/python" -I -m pip install --quiet --disable-pip-version-check --no-compile --no-deps "$@" >&2 </dev/null ||
            fail "Cannot install the Python packages. Check the network, or set PIP_INDEX_URL to a mirror of PyPI."
    }
    install_packages --require-hashes --requirement "$here/requirements.txt"
    install_packages "$here"/deepseekjob-*.whl
    trap - EXIT
    ln -sfn "$venv" "$here/venv"
fi
exec "$here/venv/bin/python" -I -m ciuic_cli "$@"
