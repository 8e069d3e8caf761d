"""The Kubernetes objects with which a pod claims devices through Dynamic Resource Allocation (DRA)."""

from ciuic_api.names import Resource

VERSIONS = ("v1", "v1beta2", "v1beta1")
"""Kubernetes 1.34 serves the first. Clusters with 1.32 and 1.33 can turn on the others."""
CLAIMS, CLAIM_TEMPLATES, DEVICE_CLASSES, RESOURCE_SLICES = (
    Resource("resource.k8s.io", VERSIONS[0], plural)
    for plural in ("resourceclaims", "resourceclaimtemplates", "deviceclasses", "resourceslices")
)


def get_driver_name(resource: str) -> str:
    """Return the conventional name of the DRA driver for an extended resource, such as gpu.nvidia.com for
    nvidia.com/gpu."""
    domain, _, device = resource.partition("/")
    return f"{device.lower()}.{domain}"
