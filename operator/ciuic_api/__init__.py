"""The API types and formulas shared by the operator, the agent, the trainer and the CLI.

This package performs no I/O, does not read the clock and imports none of the other packages.
"""

GROUP = "ciuic.io"
VERSION = "v1alpha1"
KIND = "DeepSeekJob"
PLURAL = "deepseekjobs"
API_VERSION = f"{GROUP}/{VERSION}"
