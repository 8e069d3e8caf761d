"""The ZeRO-3 engine. No other package imports DeepSpeed, so review this one when you upgrade it.

DeepSpeed is imported on first use, because it selects its accelerator on import and a plain engine does not need it.
"""
