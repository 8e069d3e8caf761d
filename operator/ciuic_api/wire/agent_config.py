"""What the operator puts into a rank pod for its agent: one JSON value in CIUIC_AGENT_CONFIG, parsed once.

It holds only what stays true for the pod's life. Slot, attempt and everything else that changes come by directive.
"""

from typing import Any

import msgspec

ENV = "CIUIC_AGENT_CONFIG"
TOKEN_PATH = "/var/run/secrets/ciuic.io/token"
MEMORY_TIER_PATH = "/ciuic/memory"
CACHE_ENV = "CIUIC_CACHE_DIR"
STORE_KEYS_ENV = "CIUIC_STORE_KEYS_DIR"
SESSION_TOKEN = "AWS_SESSION_TOKEN"
STORE_KEYS = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", SESSION_TOKEN)
REDACT_ENV_PREFIX = "CIUIC_REDACT_"
"""The agent masks the values of variables with this prefix, and does not pass these variables to the ranks."""


ADDRESSING = {None: "auto", True: "path", False: "virtual"}
"""`checkpoint.s3.pathStyle` in botocore's words."""


class StoreConfig(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Credentials come from the folder that STORE_KEYS_ENV names, else from AWS_ACCESS_KEY_ID and its siblings; the agent takes
    both out of the ranks' environment."""

    bucket: str
    prefix: str
    """Key prefix of the run, without a slash at its end: `<path>/<run>`."""
    endpoint: str | None = None
    region: str | None = None
    path_style: bool | None = None


class AgentConfig(msgspec.Struct, frozen=True, kw_only=True):
    namespace: str
    job: str
    job_uid: str
    cluster: str
    incarnation: int
    nodes: int
    ranks_per_node: int
    accelerator: str
    server_url: str
    """`wss://host:port/v1/agent`"""
    server_ca_pem: str
    compatibility_key: str = ""
    """As `ciuic_api.training.compatibility` writes it: manifests of another are refused."""
    command: tuple[str, ...] = ()
    """The researcher's own script; empty for the built-in trainer."""
    training: dict[str, Any] | None = None
    """`spec.training` with its defaults, as the API has it (camelCase): the trainer parses it with ciuic_api.training.spec."""
    store: StoreConfig | None = None
    checkpoint_every_steps: int = 0
    memory_every_steps: int = 0
    memory_tier_bytes: int = 0
    memory_peers: int = 0
    """How many neighbours keep copies of what is in memory here: 0 or 1."""
    cache_bytes: int = 0
    """Limit of the volume that CACHE_ENV names; 0: that of its disk."""
    interface: str | None = None
    disable_transparent_huge_pages: bool = False
    prefork: bool = True
    """Ranks are forked from a process that has imported torch and the like; False: each is started by exec."""
    grace_seconds: int = 30
    chaos: bool = False
    """Whether ranks may be hurt on purpose."""


def encode(config: AgentConfig) -> str:
    return msgspec.json.encode(config).decode()


def decode(text: str) -> AgentConfig:
    return msgspec.json.decode(text, type=AgentConfig)
