"""Provides the current S3 credentials from the mounted Secret.

The kubelet updates the files when the Secret changes, so credentials can be rotated or corrected while a job runs.
"""

import os
from contextlib import suppress
from pathlib import Path

import boto3
import botocore.session
from botocore.credentials import CredentialProvider, Credentials, ReadOnlyCredentials

from ciuic_api.wire.agent_config import STORE_KEYS_ENV
from ciuic_store.redaction import register_access_key_id, register_secret

DATA_SYMLINK = "..data"
"""The kubelet switches this symlink to a new directory to update all files of a Secret atomically."""


def create_session() -> boto3.session.Session:
    """Create a boto3 session that uses the mounted Secret, or boto3's default credential chain if there is none."""
    core = botocore.session.get_session()
    if STORE_KEYS_ENV in os.environ:
        core.get_component("credential_provider").insert_before(
            "env", _MountedSecretProvider(Path(os.environ[STORE_KEYS_ENV]))
        )
    return boto3.session.Session(botocore_session=core)


class _MountedSecretProvider(CredentialProvider):  # type: ignore[misc]
    METHOD = "mounted-secret"

    def __init__(self, directory: Path) -> None:
        super().__init__()
        self._directory = directory

    def load(self) -> Credentials | None:
        return _ReloadingCredentials(self._directory) if (self._directory / DATA_SYMLINK).exists() else None


class _ReloadingCredentials(Credentials):  # type: ignore[misc]
    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._version = (directory / DATA_SYMLINK).readlink()
        self._newest = _read_credentials(directory / self._version)
        super().__init__(*self._newest[:3], method=_MountedSecretProvider.METHOD)

    def get_frozen_credentials(self) -> ReadOnlyCredentials:
        """Return the current credentials for a request, or the previous ones if the Secret cannot be read right now."""
        with suppress(OSError):
            version = (self._directory / DATA_SYMLINK).readlink()
            if version != self._version:
                self._newest, self._version = _read_credentials(self._directory / version), version
        return self._newest


def _read_credentials(directory: Path) -> ReadOnlyCredentials:
    token = directory / "AWS_SESSION_TOKEN"
    keys = ReadOnlyCredentials(
        (directory / "AWS_ACCESS_KEY_ID").read_text().strip(),
        (directory / "AWS_SECRET_ACCESS_KEY").read_text().strip(),
        token.read_text().strip() if token.exists() else None,
    )
    register_access_key_id(keys.access_key)
    register_secret(keys.secret_key)
    register_secret(keys.token or "")
    return keys
