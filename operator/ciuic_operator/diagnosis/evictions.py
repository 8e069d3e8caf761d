"""This module recognizes evictions caused by a pod's own disk usage, which a replacement pod would repeat.

The kubelet uses the same reason for these as for node pressure evictions, so only its message distinguishes them.
"""

import re

from ciuic_api.schema import quantity_bytes

VOLUME = re.compile(r'Usage of EmptyDir volume "(?P<name>[^"]+)" exceeds the limit')
CONTAINERS = re.compile(
    r"exceeded its local ephemeral storage limit|ephemeral local storage usage exceeds the total limit"
)
_BYTES = r"(\d+(?:k|[KMGTP]i|[MGTP])?)"
NODE_LOW = re.compile(rf"low on resource: ephemeral-storage\. Threshold quantity: {_BYTES}, ")
USED = re.compile(rf"Container (\S+) was using {_BYTES}, request is \w+, has larger consumption of ephemeral-storage")
"""This pattern extracts a container's disk usage from an eviction message. Usage above the eviction threshold is blamed on it."""
FIELDS = {"cache": "cache.size"}
"""These spec fields set the size limits of disk-backed volumes. Memory-backed volumes cannot exceed their limits."""


def remedy(message: str) -> str:
    """Return advice for a kubelet eviction message, or an empty string if the pod did not cause its own eviction."""
    if volume := VOLUME.search(message):
        name = volume["name"]
        return f"raise {FIELDS.get(name, f'the sizeLimit of volume {name} in spec.podTemplate')}, or write less there"
    if CONTAINERS.search(message):
        return "raise limits.ephemeral-storage of the trainer container in spec.podTemplate, or write less to its disk"
    if low := NODE_LOW.search(message):
        for container, used in USED.findall(message):
            if quantity_bytes(used) > quantity_bytes(low[1]):
                return f"write less to its disk, or set requests.ephemeral-storage of container {container} in spec.podTemplate"
    return ""
