"""The values of the settings that neither a field of `training` nor the DeepSpeed configuration gives.

The API server does not store them, so a field is present only if the user wrote it. Each checkpoint holds the defaults
of its run, so a change of this table affects only new runs.

The defaults in the CRD are not kept in this way, so they never change. To change one, first move it into this table,
and record its value in `FORMER_DEFAULTS`.
"""

import enum
from typing import Any

Defaults = dict[str, Any]
"""Maps the dotted path of a field, `BATCH_SIZE` or `SOURCE_WEIGHT` to its default."""


class Kind(enum.StrEnum):
    TINY = "Tiny"
    PRETRAINING = "Pretraining"
    FULL = "Full"
    LORA = "LoRA"


BATCH_SIZE = "batchSize"
"""The samples per step on all ranks together, unless accumulation.steps or a batch key of DeepSpeed is given."""
SOURCE_WEIGHT = "sourceWeight"
"""The weight of each source of records if the job gives no weights. With None, an epoch has each record once."""
OVERLONG_RECORDS = "data.overlongRecords"
"""With None, a long conversation is skipped and a long text is split."""
MAX_OVERLONG_PERCENT = 5
"""If the job names no policy, a new run does not start with a larger share of overlong conversations."""
QUANTIZE = "lora.quantize"
"""With None, a continued adapter keeps its quantization, and a new one has none."""
EVALUATION_BATCHES = 4
"""This applies if the table has no number of batches, and the job has no `eval.path` to read whole."""
ACTIVATION_CHECKPOINTING = "activationCheckpointing"
"""With None, the free memory decides."""
MIN_BATCH_SIZE = 4
MIN_EPOCH_STEPS = 50
SAMPLES_PER_RANK = 8
"""About this many typical records fill one pass of a GPU."""
SPIKE_SIGMA = 6.0
EVALUATIONS_PER_RUN = 10
"""This applies if the table has no interval."""

# fmt: off
_TABLE: dict[str, tuple[Any, ...]] = {
    #                            Tiny         Pretraining  Full      LoRA
    "epochs":                   (None,        None,        3,        3),
    "sequenceLength":           (64,          4096,        4096,     4096),
    "microBatchSize":           (4,           1,           1,        1),
    BATCH_SIZE:                 (None,        256,         128,      128),
    "learningRate.peak":        (6e-3,        2.4e-4,      2e-5,     2e-4),
    "learningRate.warmupSteps": (10,          None,        None,     None),
    "learningRate.warmupRatio": (None,        0.01,        0.05,     0.05),
    "learningRate.schedule":    ("Cosine",    "Cosine",    "Cosine", "Cosine"),
    "learningRate.minRatio":    (0.1,         0.1,         0.1,      0.1),
    "weightDecay":              (0.1,         0.1,         0.0,      0.0),
    "adam.beta1":               (0.9,         0.9,         0.9,      0.9),
    "adam.beta2":               (0.95,        0.95,        0.999,    0.999),
    "adam.epsilon":             (1e-8,        1e-8,        1e-8,     1e-8),
    "gradientClipping":         (1.0,         1.0,         1.0,      1.0),
    "eval.everySteps":          (20,          20,          None,     None),
    "eval.batches":             (4,           4,           None,     None),
    "guards.spikeSigma":        (SPIKE_SIGMA, SPIKE_SIGMA, 0.0,      0.0),
}
# fmt: on
_FOR_ALL_KINDS: Defaults = {ACTIVATION_CHECKPOINTING: None, OVERLONG_RECORDS: None, QUANTIZE: None, SOURCE_WEIGHT: None}
DEFAULTS = {
    kind: {path: row[column] for path, row in _TABLE.items()} | _FOR_ALL_KINDS for column, kind in enumerate(Kind)
}
FORMER_DEFAULTS: Defaults = {
    ACTIVATION_CHECKPOINTING: "Always",
    OVERLONG_RECORDS: "Truncate",
    QUANTIZE: False,
    "eval.batches": 4,
}
"""The value that a field had before it joined the table. Stored runs depend on it, so it never changes."""


def fit_batch_size(defaults: Defaults, samples: int, world_size: int) -> Defaults:
    """Return the defaults for an epoch of `samples` samples.

    Little data gets a smaller batch, so that it has enough steps. The ranks matter only if the usual batch would leave
    them idle.
    """
    if defaults[BATCH_SIZE] is None:
        return defaults
    largest = max(defaults[BATCH_SIZE], SAMPLES_PER_RANK * world_size)
    size = MIN_BATCH_SIZE
    while 2 * size <= min(largest, samples // MIN_EPOCH_STEPS):
        size *= 2
    return defaults | {BATCH_SIZE: size}
