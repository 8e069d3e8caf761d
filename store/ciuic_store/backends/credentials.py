"""The sources of S3 credentials. A job runs for months, so each request asks its provider for the current keys.

The first source that is configured is used:

1. The Secret in `checkpoint.secretName`.
2. Keys in the environment.
3. An Alibaba Cloud role for the service account (RRSA).
4. The `credential_process` of the AWS configuration file.
5. The rest of boto3's chain, such as an AWS role for the service account.

All keys are registered for redaction before they are used. Each process fetches its own keys, and never passes them on.
"""

import logging
import os
import shlex
import subprocess
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Mapping
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, NamedTuple

import boto3
import botocore.session
import msgspec
from botocore.awsrequest import AWSRequest
from botocore.credentials import CredentialResolver, Credentials, ReadOnlyCredentials
from botocore.exceptions import BotoCoreError, NoCredentialsError
from botocore.httpsession import URLLib3Session
from botocore.utils import get_environ_proxies

from ciuic_api.wire.agent_config import STORE_KEYS, STORE_KEYS_ENV
from ciuic_store.backends.base import StoreAuthenticationError, StoreError, StoreUnreachableError
from ciuic_store.isolation import read_original_environ
from ciuic_store.redaction import redact, register_store_keys

logger = logging.getLogger(__name__)

DATA_SYMLINK = "..data"
"""The kubelet switches this symlink to a new directory to update all files of a Secret atomically."""
RRSA_VARIABLES = ("ALIBABA_CLOUD_ROLE_ARN", "ALIBABA_CLOUD_OIDC_PROVIDER_ARN", "ALIBABA_CLOUD_OIDC_TOKEN_FILE")
FETCH_TIMEOUT_SECONDS = 30.0
FETCH_PAUSE_SECONDS = 5.0
"""The minimum time between two fetches, so that concurrent transfers do not flood a token service that is failing."""
DEFAULT_LIFETIME_SECONDS = 1800.0
"""Keys that come without an expiration time are treated as if they had this lifetime, because they may be rotated."""
MAX_DETAIL_CHARACTERS = 300


class Keys(NamedTuple):
    access_key_id: str
    secret_key: str
    token: str | None = None


class Provider(ABC):
    """A thread-safe source of keys."""

    advice: str
    """Tells the user what to do if the store rejects the keys."""

    @abstractmethod
    def get_keys(self) -> Keys:
        """Return the keys for the next request. Raises StoreError or an error of botocore."""


def create_session(keys: Mapping[str, str] | None = None, region: str | None = None) -> tuple[Any, Provider]:
    """Create a boto3 session and return it with its provider.

    `keys` has the content of a Secret that is not mounted.
    """
    core = botocore.session.get_session()
    if region:
        core.set_config_variable("region", region)  # An AWS role is then assumed in the same region.
    provider = _select_provider(core, keys or {})
    core.register_component("credential_provider", CredentialResolver([_Signer(provider)]))
    return boto3.session.Session(botocore_session=core), provider


def _select_provider(core: Any, keys: Mapping[str, str]) -> Provider:
    if all(name in keys for name in STORE_KEYS[:2]):
        return _BotocoreKeys(Credentials(*(keys.get(name) for name in STORE_KEYS)))
    if STORE_KEYS_ENV in os.environ and Path(os.environ[STORE_KEYS_ENV], DATA_SYMLINK).exists():
        return _MountedSecret(Path(os.environ[STORE_KEYS_ENV]))
    if not os.environ.get(STORE_KEYS[0]):
        environ = read_original_environ(os.environ)  # In a pod, this process has only a few of the variables.
        if any(environ.get(name) for name in RRSA_VARIABLES):
            return _AlibabaRole(environ)
        if command := core.get_scoped_config().get("credential_process"):
            return _Process(command)
    return _BotocoreKeys(core.get_component("credential_provider").load_credentials())


class _Signer(Credentials):  # type: ignore[misc]
    """Presents a provider to botocore, both as an entry of its chain and as the credentials that this entry loads."""

    METHOD = "ciuic"

    def __init__(self, provider: Provider) -> None:
        super().__init__("", "", method=self.METHOD)
        self._provider = provider

    def load(self) -> "_Signer":
        return self

    def get_frozen_credentials(self) -> ReadOnlyCredentials:
        keys = self._provider.get_keys()
        register_store_keys(*keys)
        return ReadOnlyCredentials(*keys)


class _BotocoreKeys(Provider):
    """Fixed keys, or temporary ones that botocore refreshes."""

    advice = (
        "correct the keys AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY of the Secret in checkpoint.secretName or,"
        " without one, the keys or the role that the environment provides"
    )

    def __init__(self, credentials: Credentials | None) -> None:
        self._credentials = credentials

    def get_keys(self) -> Keys:
        if self._credentials is None:
            raise NoCredentialsError
        return Keys(*self._credentials.get_frozen_credentials()[:3])


class _MountedSecret(Provider):
    """Follows the kubelet's updates of the Secret, so that keys can be rotated or corrected while a job runs."""

    advice = (
        "correct the keys AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY of the Secret in checkpoint.secretName;"
        " pods reload them within two minutes"
    )

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._version = (directory / DATA_SYMLINK).readlink()
        self._keys = self._read(self._version)

    def get_keys(self) -> Keys:
        with suppress(OSError):  # The kubelet may be replacing the files right now.
            version = (self._directory / DATA_SYMLINK).readlink()
            if version != self._version:
                self._keys = self._read(version)
                self._version = version
        return self._keys

    def _read(self, version: Path) -> Keys:
        key_id, secret, token = (self._directory / version / name for name in STORE_KEYS)
        keys = Keys(
            key_id.read_text().strip(),
            secret.read_text().strip(),
            token.read_text().strip() if token.exists() else None,
        )
        register_store_keys(*keys)
        return keys


class _Grant(NamedTuple):
    keys: Keys
    refresh_at: float
    expires_at: float
    """Both times are Unix times."""


class _TemporaryKeys(Provider):
    """Fetches new keys after half of their lifetime. If that fails, the old ones are used until they expire."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._grant: _Grant | None = None
        self._error: StoreError | None = None
        self._next_fetch_at = 0.0

    @abstractmethod
    def _fetch(self) -> tuple[Keys, datetime | None]:
        """Return new keys and their expiration time. Raises StoreError."""

    def get_keys(self) -> Keys:
        grant = self._grant
        now = time.time()
        if grant is not None and now < grant.refresh_at:
            return grant.keys
        is_valid = grant is not None and now < grant.expires_at
        if self._lock.acquire(blocking=not is_valid):  # While the keys are valid, only one request waits for new ones.
            try:
                if self._grant is grant and time.time() >= self._next_fetch_at:
                    self._refresh()
            finally:
                self._lock.release()
        grant = self._grant
        error = self._error
        if error is not None and (grant is None or time.time() >= grant.expires_at):
            raise type(error)(str(error))
        assert grant is not None
        return grant.keys

    def _refresh(self) -> None:
        try:
            keys, expiration = self._fetch()
        except StoreError as error:
            if self._grant is not None and self._error is None:
                logger.warning("the store credentials cannot be renewed and are used until they expire: %s", error)
            self._error = error
        else:
            now = time.time()
            expires_at = now + DEFAULT_LIFETIME_SECONDS
            if expiration is not None:
                expires_at = expiration.replace(tzinfo=expiration.tzinfo or UTC).timestamp()
            self._grant = _Grant(keys, (now + expires_at) / 2, expires_at)
            self._error = None
        self._next_fetch_at = time.time() + FETCH_PAUSE_SECONDS


class _AlibabaCredentials(msgspec.Struct, rename="pascal"):
    access_key_id: str
    access_key_secret: str
    security_token: str
    expiration: datetime


class _AlibabaResponse(msgspec.Struct, rename="pascal"):
    credentials: _AlibabaCredentials | None = None
    code: str = ""
    message: str = ""


class _AlibabaRole(_TemporaryKeys):
    """Exchanges the pod's OIDC token with the STS action AssumeRoleWithOIDC, which needs no signature."""

    advice = "check the permissions of the RAM role in ALIBABA_CLOUD_ROLE_ARN"

    def __init__(self, environ: Mapping[str, str]) -> None:
        super().__init__()
        self._environ = environ
        endpoint = "sts.aliyuncs.com"
        if region := environ.get("ALIBABA_CLOUD_STS_REGION"):
            uses_vpc = environ.get("ALIBABA_CLOUD_VPC_ENDPOINT_ENABLED", "").lower() == "true"
            service = "sts-vpc" if uses_vpc else "sts"
            endpoint = f"{service}.{region}.aliyuncs.com"
        endpoint = environ.get("ALIBABA_CLOUD_STS_ENDPOINT") or endpoint
        self._url = endpoint if "://" in endpoint else f"https://{endpoint}"

    def _fetch(self) -> tuple[Keys, datetime | None]:
        if missing := [name for name in RRSA_VARIABLES if not self._environ.get(name)]:
            raise StoreAuthenticationError(
                f"RRSA is incomplete, because the pod lacks {' and '.join(missing)}: check ack-pod-identity-webhook, or"
                " set the variables in spec.env"
            )
        role, provider, token_file = (self._environ[name] for name in RRSA_VARIABLES)
        try:
            token = Path(token_file).read_text().strip()  # The kubelet rotates it.
        except OSError as error:
            raise StoreAuthenticationError(
                f"the RRSA token {token_file} cannot be read ({error.strerror}): mount it readable for this user"
            ) from error
        session_name = self._environ.get("ALIBABA_CLOUD_ROLE_SESSION_NAME") or "deepseekjob"
        status, content = self._post(
            {"RoleArn": role, "OIDCProviderArn": provider, "OIDCToken": token, "RoleSessionName": session_name}
        )
        try:
            response = msgspec.json.decode(content, type=_AlibabaResponse)
        except msgspec.DecodeError:
            response = _AlibabaResponse()
        if (granted := response.credentials) is not None:
            return Keys(granted.access_key_id, granted.access_key_secret, granted.security_token), granted.expiration
        detail = redact(f"{status} {response.code} {response.message}".replace(token, "***")).strip()
        detail = detail[:MAX_DETAIL_CHARACTERS]
        if status >= 500 or not response.code or response.code.startswith("Throttling"):
            raise StoreUnreachableError(f"Alibaba Cloud STS at {self._url} returned no credentials ({detail})")
        raise StoreAuthenticationError(
            f"Alibaba Cloud STS refused the role {role} ({detail}):"
            " check that its trust policy names this cluster's OIDC provider and the job's service account"
        )

    def _post(self, form: Mapping[str, str]) -> tuple[int, bytes]:
        now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
        query = {"Action": "AssumeRoleWithOIDC", "Version": "2015-04-01", "Format": "JSON", "Timestamp": now}
        headers = {"Content-Type": "application/x-www-form-urlencoded"}
        request = AWSRequest("POST", f"{self._url.rstrip('/')}/", headers=headers, data=dict(form), params=query)
        session = URLLib3Session(timeout=FETCH_TIMEOUT_SECONDS, proxies=get_environ_proxies(self._url))
        try:
            response = session.send(request.prepare())
            return response.status_code, response.content
        except BotoCoreError as error:
            raise StoreUnreachableError(f"Alibaba Cloud STS at {self._url} is unreachable: {error}") from error
        finally:
            session.close()


class _ProcessOutput(msgspec.Struct, rename="pascal"):
    access_key_id: str
    secret_access_key: str
    session_token: str | None = None
    expiration: datetime | None = None


class _Process(_TemporaryKeys):
    """Runs a `credential_process`. botocore's own provider has no timeout, and never recovers from a failed first
    run."""

    advice = "check the keys that the credential_process prints"

    def __init__(self, command: str) -> None:
        super().__init__()
        self._command = command

    def _fetch(self) -> tuple[Keys, datetime | None]:
        remedy = "correct the command in the AWS configuration file"
        try:
            result = subprocess.run(
                shlex.split(self._command),
                env=read_original_environ(os.environ),
                stdin=subprocess.DEVNULL,
                capture_output=True,
                timeout=FETCH_TIMEOUT_SECONDS,
                check=False,
            )
        except subprocess.TimeoutExpired:
            raise StoreUnreachableError(
                f"the credential_process did not finish within {FETCH_TIMEOUT_SECONDS:.0f} seconds"
            ) from None
        except (OSError, ValueError) as error:
            raise StoreAuthenticationError(f"the credential_process cannot be started ({error}): {remedy}") from error
        # The exit code is unreliable, because the agent reaps all of its children.
        try:
            output = msgspec.json.decode(result.stdout, type=_ProcessOutput)
        except msgspec.DecodeError as error:  # Its message has field names, and never their values.
            last_line = redact(result.stderr.decode(errors="replace")).strip().rpartition("\n")[2]
            detail = (last_line or str(error))[:MAX_DETAIL_CHARACTERS]
            raise StoreAuthenticationError(f"the credential_process printed no keys ({detail}): {remedy}") from None
        return Keys(output.access_key_id, output.secret_access_key, output.session_token), output.expiration
