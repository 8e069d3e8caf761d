"""The environment variables that the built-in trainer's libraries read when they are imported."""

LIBRARY_VARIABLES = {
    # PyTorch would replace some operators with Triton kernels, which need a C compiler and Python's headers.
    "TORCH_DISABLE_NATIVE_JIT": "1",
    # By default, OpenMP threads spin while they wait for each other. If other programs use the same cores, the
    # spinning delays the thread that still has work, and a step on the CPU takes many times longer.
    "OMP_WAIT_POLICY": "PASSIVE",
}
"""These are defaults, so a value that the user has set wins."""
