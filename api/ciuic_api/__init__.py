"""The API types and formulas shared by the operator, the agent, the trainer and the CLI.

Except for `aio`, this package performs no I/O and does not read the clock. Of the other packages, it imports only
`ciuic`.
"""

GROUP = "ciuic.io"
VERSION = "v1alpha1"
KIND = "DeepSeekJob"
PLURAL = "deepseekjobs"
API_VERSION = f"{GROUP}/{VERSION}"
