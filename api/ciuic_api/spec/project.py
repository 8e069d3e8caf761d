"""Models for `spec.code` and `spec.packageIndex`, which give a command its files and its Python packages."""

from typing import Annotated

from pydantic import Field

from ciuic_api.schema import Name, Schema, checked

DIGEST_PREFIX = "sha256:"

IndexUrl = Annotated[
    str,
    checked(
        "self.matches('^https?://[^/@ $]+(/[^ $]*)?$')",
        "packageIndex needs URLs that begin with http:// or https:// and contain no credentials, such as"
        " https://mirror.example.com/simple; put a user name and password in packageIndex.secretName",
        max_length=1024,
    ),
]


class Code(Schema):
    """A snapshot of a project directory in the run's store, as `kubectl deepseek run` uploads it. The command starts in
    a copy of it at /workspace, and every attempt uses the same files. It requires `command` and `checkpoint.path`."""

    digest: Annotated[
        str,
        checked(
            f"self.matches('^{DIGEST_PREFIX}[0-9a-f]{{64}}$')",
            "code.digest must be sha256: followed by 64 hexadecimal digits; `kubectl deepseek run` sets it",
            max_length=71,
        ),
    ]
    """The SHA-256 digest of the uncompressed snapshot."""
    requirements: Annotated[
        str | None,
        checked(
            "!self.matches('^/|(^|/)[.][.](/|$)')",
            "code.requirements must be a relative path inside the snapshot; for example, use requirements.txt",
            min_length=1,
            max_length=1024,
        ),
    ] = None
    """The file in the snapshot that is installed once in each pod: a pip requirements file, pyproject.toml with its
    uv.lock, or setup.py. Extras and dependency groups follow in brackets, as in `pyproject.toml[train]`. By default,
    nothing is installed."""


class PackageIndex(Schema):
    """The Python package index for `code.requirements` and for pip in a `command`. It is passed as pip's `PIP_*`
    variables, which `env` can override. Defaults to pip's settings in the image."""

    url: IndexUrl
    """The URL of the index, which replaces PyPI."""
    extra_urls: Annotated[tuple[IndexUrl, ...] | None, Field(max_length=8)] = None
    """More indexes to search."""
    trusted_hosts: Annotated[tuple[Name, ...] | None, Field(max_length=8)] = None
    """The hosts that pip may use without a valid HTTPS certificate. An index with an http:// URL must be listed
    here."""
    secret_name: Name | None = None
    """The name of a Secret in the job's namespace with the keys `username` and `password` for `url`. Write special
    characters in them as in a URL, such as %2F for a slash."""
