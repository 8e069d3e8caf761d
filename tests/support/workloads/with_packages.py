"""`with_packages.py SCRIPT ARGUMENTS`: runs an example's script as the trainer image would. Started by the agent.

The image has DeepSpeed's operators compiled; here each start of an own script would compile one, for a minute.
"""

import runpy
import sys

import accelerate  # noqa: F401 - read by the agent: its fork server imports these for all ranks
import deepspeed.ops
import torch  # noqa: F401
import transformers  # noqa: F401

deepspeed.ops.__compatible_ops__ = {}
sys.argv.pop(0)
runpy.run_path(sys.argv[0], run_name="__main__")
