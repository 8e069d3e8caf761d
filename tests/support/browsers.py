"""Starts Chromium, and the dashboard that it shows."""

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from playwright.sync_api import Browser, sync_playwright

from tools.localcluster import packages
from tools.localcluster.layout import Layout

PACKAGES = {
    "chromium": "chromium",
    "fonts-inter": "/usr/share/doc/fonts-inter",
    "fonts-noto-cjk": "/usr/share/doc/fonts-noto-cjk",
}


@contextmanager
def launch_browser() -> Iterator[Browser]:
    """Install Chromium and its fonts if they are missing, and start it."""
    packages.ensure(Layout.from_environment(), PACKAGES)
    with sync_playwright() as playwright:
        yield playwright.chromium.launch(executable_path=shutil.which("chromium"), args=["--no-proxy-server"])


@contextmanager
def run_dashboard(config: Path, *arguments: str) -> Iterator[str]:
    """Run `kubectl deepseek dashboard` and yield the link that it prints."""
    command = [sys.executable, "-m", "ciuic_cli", "dashboard", "--no-browser", *arguments]
    environment = os.environ | {"KUBECONFIG": str(config)}
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=environment) as process:
        try:
            assert process.stdout is not None
            yield process.stdout.readline().split()[-1]
        finally:
            process.terminate()
