"""Security defaults that let pods meet the `restricted` Pod Security Standard.

See docs/design/tenants-and-upgrades.md.
"""

from typing import Any

from .rdma import get_security_context, selects_non_root_user


def build_restricted_context(read_only: bool = False) -> dict[str, Any]:
    """Return a container securityContext that meets the `restricted` standard with any user ID other than 0."""
    return {
        "runAsNonRoot": True,
        "allowPrivilegeEscalation": False,
        **({"readOnlyRootFilesystem": True} if read_only else {}),
        "capabilities": {"drop": ["ALL"]},
        "seccompProfile": {"type": "RuntimeDefault"},
    }


def build_security_defaults(template: dict[str, Any], is_trainer_image: bool) -> dict[str, Any]:
    """Return the defaults for the trainer's securityContext that a valid pod template does not set itself.

    The result is empty if the trainer may need root: the user of a custom image is unknown until the image is pulled.
    """
    chosen = get_security_context(template)
    wants_root = chosen.get("runAsUser") == 0 or chosen.get("runAsNonRoot") is False
    # The API server does not allow these together with allowPrivilegeEscalation: false.
    is_privileged = chosen.get("privileged") or "CAP_SYS_ADMIN" in chosen.get("capabilities", {}).get("add", ())
    if wants_root or is_privileged or not (is_trainer_image or selects_non_root_user(template)):
        return {}
    defaults = build_restricted_context(read_only=is_trainer_image)
    return {name: value for name, value in defaults.items() if name not in chosen or name == "capabilities"}
