"""Models for `training.export`, which writes the trained model in Hugging Face format."""

import enum
from typing import Annotated

from ciuic_api.schema import Schema, directory_field


class ExportDtype(enum.StrEnum):
    BF16 = "bf16"
    FP16 = "fp16"
    FP32 = "fp32"


class Export(Schema):
    """Writes the model in Hugging Face format after the last step. The job completes only if the export succeeds."""

    path: Annotated[str, directory_field("training.export.path")]
    """A directory on a volume that is mounted with podTemplate, or `s3://bucket/prefix`, which is written with the
    endpoint, region and credentials of `checkpoint`. It must be empty or hold an earlier export of this job, which is
    replaced."""
    dtype: ExportDtype | None = None
    """The data type of the exported weights. Defaults to that of the pretrained model, or to bf16."""
