"""The large part of the hook, which `startup` imports just before a program imports one of `frameworks.PACKAGES`."""

from __future__ import annotations

from collections.abc import Mapping

from . import activity, adapters, ray_support, trackers
from .installer import installer


def install(entry_points: Mapping[str, str], *, is_in_ray: bool) -> None:
    """Prepare to wrap each framework and tracker that the hook knows, when and if the script imports it."""
    activity.install()
    ray_support.install()
    installer.install(adapters.ADAPTERS, entry_points)
    trackers.install(has_stable_rank=not is_in_ray)
