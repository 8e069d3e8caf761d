"""The two programs, for tests that call them in this process."""

import re

from ciuic_cli.__main__ import build_app
from ciuic_cli.views.help_pages import ClusterPage, MachinePage

app = build_app(ClusterPage)
machine_app = build_app(MachinePage)
KUBERNETES_WORDS = re.compile(
    r"\b(?:[Pp]ods?|POD|PODS|kubectl|Kubernetes|[Nn]amespaces?|operator|Secret|spare|pvc|volumes?|chart|cluster)\b|docs/"
)
"""A person who works on one machine should never read these."""
