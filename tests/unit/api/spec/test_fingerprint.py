"""Tests which changes make a job another experiment, and that the fingerprint reveals no secret."""

import json

from ciuic_api.spec.fingerprint import MAX_FIELD_CHARACTERS, build_fingerprint, build_former_fingerprint
from ciuic_api.spec.job import JobSpec
from ciuic_api.wire.fingerprint import Fingerprint, describe_differences
from tests.support.builders import job, status


def fingerprint(image: str | None = None, /, **env: str) -> Fingerprint:
    variables = [{"name": name, "value": value} for name, value in env.items()]
    return build_fingerprint(JobSpec.model_validate({"nodes": 1, "training": {"steps": 1}, "env": variables}), image)


def test_script_has_no_fingerprint() -> None:
    assert not build_fingerprint(JobSpec(nodes=1, command=("train",)), "image")


def test_variables_and_image_are_compared() -> None:
    env, image = describe_differences(fingerprint(LR="1"), fingerprint("train:2", LR="2"))
    assert env.startswith("env: `LR=#") and image == "image: `train:2` was added"


def test_training_settings_are_compared_except_for_the_length() -> None:
    spec = job(status()).spec
    assert spec.training is not None
    changed = spec.model_copy(update={"training": spec.training.model_copy(update={"steps": 7, "weight_decay": 0.25})})
    (difference,) = describe_differences(build_fingerprint(spec, None), build_fingerprint(changed, None))
    assert difference.startswith("training.weightDecay: ") and difference.endswith("`0.25` was added")


def test_field_that_the_stored_fingerprint_lacks_is_equal() -> None:
    assert describe_differences({"removed": ("1",)}, fingerprint("train:2")) == ()


def test_added_or_removed_weight_is_a_change():
    unweighted, weighted = (
        JobSpec.model_validate({"nodes": 1, "training": {"steps": 1, "data": {"sources": [{"path": "/a", **weight}]}}})
        for weight in ({}, {"weight": 1})
    )
    for old, new in ((unweighted, weighted), (weighted, unweighted)):
        stored = build_fingerprint(old, None)
        assert describe_differences(stored, build_fingerprint(new, None), build_former_fingerprint(new))


def test_secrets_are_hashed() -> None:
    assert "hunter2" not in json.dumps(fingerprint(WANDB="hunter2"))


def test_long_field_is_bounded_and_covers_its_end() -> None:
    variables = {f"{'A' * 240}{index}": "1" for index in range(60)}
    old, new = (fingerprint(**variables, Z=last) for last in "ab")
    assert len(json.dumps(old)) < 2 * MAX_FIELD_CHARACTERS and describe_differences(old, new)
