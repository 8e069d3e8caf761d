"""Deliberate bugs that the simulation must find."""

import pytest

from ciuic_api.reasons import Reason
from ciuic_operator.model.world import World
from ciuic_operator.planner.recovery import fault_rules
from ciuic_operator.watchdog import faults
from ciuic_operator.watchdog.faults import Fault

Patch = pytest.MonkeyPatch


def treat_disconnect_as_failure(patch: Patch) -> None:
    def broken(world: World) -> list[Fault]:
        silent = [slot for slot, agent in world.slot_agents.items() if not agent.connected]
        lost = [Fault(reason=Reason.NODE_LOST, slot=slot, cause=f"pod {slot} is silent") for slot in silent]
        return faults.find_faults(world) + lost

    patch.setattr(fault_rules, "find_faults", broken)
