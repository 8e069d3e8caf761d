"""A strategy for exception messages that look like other errors."""

from hypothesis import strategies as st

_MISLEADING = (
    "TypeError: bad operand",
    "CUDA out of memory",
    "ConnectionError: timed out",
    "usage: train.py [-h]",
    "python: No module named x",
    "rank 0: failed",
    'Traceback (most recent call last):\n  File "data.py", line 5, in read\n    load()\nNameError: x',
)
MESSAGES = st.lists(st.sampled_from(_MISLEADING) | st.text(max_size=30), max_size=5).map("\n".join)
