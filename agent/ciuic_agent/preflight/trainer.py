"""Checks that the job's image has a built-in trainer which can work with this agent.

The ranks import the trainer and our other packages from the image, so `spec.image` pins the training code. Only
`TRAINER_FORMAT` is compared, so that a pinned image keeps working when the operator and its agent are upgraded.
"""

import subprocess
from collections.abc import Mapping

from ciuic.ipc import TRAINER_FORMAT
from ciuic_agent.host import get_host
from ciuic_api.wire.agent_config import AgentConfig
from ciuic_api.wire.preflight import TRAINER_UNUSABLE, Preflight, PreflightProblem

from .software import TIMEOUT_SECONDS

REMEDY = (
    "remove spec.image to use the chart's trainerImage, or add this release's trainer to your image as"
    " docs/trainer/image.md shows"
)
_MISSING = "missing"
# A trainer without the number must be refused too. An error in its place would be no answer, and the ranks would start.
_PROGRAM = f"""
import importlib.util
answer = "{_MISSING}"
if all(map(importlib.util.find_spec, ("ciuic", "ciuic_api", "ciuic_store", "ciuic_trainer"))):
    import ciuic.ipc
    answer = getattr(ciuic.ipc, "TRAINER_FORMAT", 0)
print("\\n" + str(answer))
"""


def check_trainer(config: AgentConfig, environ: Mapping[str, str]) -> Preflight:
    """Return an error that no preflight mode lifts if the image lacks the trainer, or has one of another format.

    An interpreter that gives no answer proves nothing, so the ranks then start.
    """
    if not config.capabilities.has_managed_loop:
        return Preflight()
    host = get_host(config)
    python = host.find_trainer_python(environ)
    try:
        result = subprocess.run(
            [python, host.trainer_options, "-c", _PROGRAM],
            env=environ,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=TIMEOUT_SECONDS,
            check=False,
        )
    except FileNotFoundError:
        return _refuse("spec.training needs the built-in trainer, but the image has no Python")
    except subprocess.TimeoutExpired:
        return Preflight()
    answer = result.stdout.decode(errors="replace").strip().rpartition("\n")[2]
    if answer == _MISSING:
        return _refuse(f"spec.training needs the built-in trainer, but {python} in the image cannot import it")
    if answer.isdecimal() and int(answer) != TRAINER_FORMAT:
        return _refuse(f"the trainer in the image has format {answer}, but this operator needs format {TRAINER_FORMAT}")
    return Preflight()


def _refuse(message: str) -> Preflight:
    return Preflight(findings=(PreflightProblem(code=TRAINER_UNUSABLE, message=message, remedy=REMEDY, enforced=True),))
