"""Programs that several tests run as ranks."""

from tests.support import WORKLOADS

SCRIPT = WORKLOADS / "collective_rank.py"

IMITATED_VERL = {
    "verl/trainer/ppo/ray_trainer.py": """
class RayPPOTrainer:
    global_steps, use_critic = 0, False
    def _load_checkpoint(self): pass
    def _save_checkpoint(self): pass
    def _update_actor(self): pass
""",
    "verl/utils/tracking.py": """
class Tracking:
    def log(self, data, step): pass
""",
}
