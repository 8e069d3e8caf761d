"""Reads the config.json of a pretrained model for the memory estimate.

This machine may not reach what the pods reach.
"""

import http.client
import json
import os
import threading
import urllib.request
from contextlib import suppress
from pathlib import Path
from urllib.parse import quote

from ciuic_api.training.model import MODELSCOPE_SCHEME, Model

TIMEOUT_SECONDS = 5.0
MAX_CONFIG_BYTES = 1024**2


def describe_pretrained(model: Model) -> Model:
    """Return the model with the sizes from its config.json, or unchanged if that cannot be read in time."""
    name = model.pretrained
    if name is None or name.startswith("s3://") or model.is_described():
        return model
    results = [model]

    def read() -> None:
        with suppress(OSError, ValueError, http.client.HTTPException):
            stored = json.loads(_read_config(name, model.revision))
            if isinstance(stored, dict):
                results.append(model.with_stored_config(stored))

    # A socket's timeout covers neither the name lookup nor the sum over a host's addresses.
    thread = threading.Thread(target=read, daemon=True)
    thread.start()
    thread.join(TIMEOUT_SECONDS)
    return results[-1]


def _read_config(name: str, revision: str | None) -> bytes:
    if name.startswith("/"):
        return Path(name, "config.json").read_bytes()
    revision = quote(revision or "", safe="")
    if name.startswith(MODELSCOPE_SCHEME):
        endpoint = os.environ.get("MODELSCOPE_ENDPOINT") or "https://modelscope.cn"
        repository = name.removeprefix(MODELSCOPE_SCHEME)
        token = None
        path = f"api/v1/models/{repository}/repo?Revision={revision or 'master'}&FilePath=config.json"
    else:
        endpoint = os.environ.get("HF_ENDPOINT") or "https://huggingface.co"
        path = f"{name}/resolve/{revision or 'main'}/config.json"
        token = os.environ.get("HF_TOKEN")
    request = urllib.request.Request(f"{endpoint.rstrip('/')}/{path}")
    if token:
        request.add_unredirected_header("Authorization", f"Bearer {token}")
    with urllib.request.urlopen(request, timeout=TIMEOUT_SECONDS) as response:
        return bytes(response.read(MAX_CONFIG_BYTES))
