"""This module recognizes evictions caused by a pod's own use of disk or memory, which a replacement pod would repeat.

The kubelet uses the same reason for these as for node pressure evictions, so only its message distinguishes them.
"""

import re

from ciuic_api.schema import quantity_bytes

VOLUME_LIMIT_PATTERN = re.compile(r'Usage of EmptyDir volume "(?P<name>[^"]+)" exceeds the limit')
CONTAINER_LIMIT_PATTERN = re.compile(
    r"exceeded its local ephemeral storage limit|ephemeral local storage usage exceeds the total limit"
)
_BYTES = r"(\d+(?:k|[KMGTP]i|[MGTP])?)"
PRESSURE_PATTERN = re.compile(rf"low on resource: (ephemeral-storage|memory)\. Threshold quantity: {_BYTES}, ")
USAGE_PATTERN = re.compile(rf"Container (\S+) was using {_BYTES}, request is {_BYTES}, has larger consumption of ")
"""A container is blamed for the pressure on its node if it exceeds its request by more than the eviction threshold."""
VOLUME_SIZE_FIELDS = {"cache": "cache.size"}
"""These spec fields set the size limits of disk-backed volumes. Memory-backed volumes cannot exceed their limits."""


def suggest_remedy(message: str) -> str:
    """Return advice for a kubelet eviction message, or an empty string if the pod did not cause its own eviction."""
    if volume := VOLUME_LIMIT_PATTERN.search(message):
        name = volume["name"]
        return f"raise {VOLUME_SIZE_FIELDS.get(name, f'the sizeLimit of volume {name} in spec.podTemplate')}, or write less there"
    if CONTAINER_LIMIT_PATTERN.search(message):
        return "raise limits.ephemeral-storage in spec.resources, or write less to its disk"
    if pressure := PRESSURE_PATTERN.search(message):
        for container, used, requested in USAGE_PATTERN.findall(message):
            if quantity_bytes(used) - quantity_bytes(requested) > quantity_bytes(pressure[2]):
                return f"use less, or set requests.{pressure[1]} of container {container} in spec.podTemplate to what it needs"
    return ""
