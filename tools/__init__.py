"""Development scripts. The Makefile runs each of them as `python -m tools.NAME`."""

import sys
from pathlib import Path

# The demo and the setup run before the project is installed, and they need the local cluster's package.
sys.path.append(str(Path(__file__).parent.parent / "deploy"))
