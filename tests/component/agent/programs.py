"""Programs that several tests run as ranks."""

from tests.support import WORKLOADS

SCRIPT = WORKLOADS / "collective_rank.py"

IMITATED_OPENRLHF = """
class BasePPOTrainer:
    def __init__(self, args): self.args = args
    def train_step(self, samples, global_step): return {"policy_loss": 0.5}, global_step + 1
    def save_logs_and_checkpoints(self, global_step, logs_dict=None, client_states=None):
        print(
            f"logs: {global_step % self.args.logging_steps == 0}, saves: {global_step % self.args.ckpt.save_steps == 0}"
        )
"""
