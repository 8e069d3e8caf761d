"""Which limit of its own a pod was evicted for, or that it has filled its node: its next life would again. Pure; used by `health`.

The kubelet calls these evictions what it calls those of a node that is short of something. Only its message tells them apart.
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
"""Of whoever is evicted when a node's disk is full, be its own part large or small: one that used more than the node keeps free
has filled it."""
FIELDS = {"cache": "cache.size"}
"""Volumes that the job itself sizes. Those in memory can not grow beyond their limit."""


def remedy(message: str) -> str:
    """What to raise; empty when the eviction was no doing of the pod."""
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
