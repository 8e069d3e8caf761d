"""A fake NVML library that reports the GPU states in a file."""

from pathlib import Path

from tests.support import FAKES, c_library


def install_driver(directory: Path) -> None:
    c_library.build(FAKES / "nvml_recording.c", directory / "libnvidia-ml.so.1")


def set_driver_state(driver: Path, *lines: str) -> dict[str, str]:
    """Set the fake driver's state, one line per GPU, and return the environment that loads the driver."""
    recording = driver / "recording"
    c_library.set_response(recording, "\n".join(lines))
    return {"LD_LIBRARY_PATH": str(driver), "NVML_RECORDING": str(recording)}
