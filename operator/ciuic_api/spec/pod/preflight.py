"""The model of `spec.preflight`."""

from typing import Annotated

from pydantic import ConfigDict

from ciuic_api.schema import Schema, bounded, cel, rules
from ciuic_api.wire.preflight import PreflightMode


class PreflightPolicy(Schema):
    """The checks that run before the first attempt and after a pod is replaced. In-place restarts skip them."""

    model_config = ConfigDict(
        json_schema_extra=rules(
            cel(
                "!has(self.mode) || self.mode != 'Off' || !has(self.benchmark) || !self.benchmark",
                "preflight.benchmark has no effect with mode Off; set mode: Warn or remove it",
            )
        )
    )

    mode: PreflightMode = PreflightMode.REQUIRE
    """With `Require`, ranks do not start while a check reports an error. `Warn` only reports findings, and `"Off"` (quote
    it in YAML) ignores them."""
    benchmark: bool = False
    """Whether to find slow nodes by measuring matrix multiplication in each pod and all-reduce between pairs of pods. The
    image must include PyTorch."""
    max_replacements: Annotated[int, bounded("preflight.maxReplacements", 0, 8, "0 only reports slow nodes")] = 2
    """How many slow nodes the benchmark may replace during the job's lifetime, in mode Require."""
