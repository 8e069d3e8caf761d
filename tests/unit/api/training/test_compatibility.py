"""Tests the checkpoint compatibility key and the messages about incompatible checkpoints."""

import json

import pytest

from ciuic_api.schema import without_nulls
from ciuic_api.training.compatibility import (
    FIXED_DEFAULTS,
    build_compatibility_key,
    describe_key_difference,
    drop_former_defaults,
)
from ciuic_api.training.defaults import FORMER_DEFAULTS, OVERLONG_RECORDS, QUANTIZE
from ciuic_api.training.model import SIZES, Model, ScoringFunc
from ciuic_api.training.spec import Training

DEFAULT_KEY = build_compatibility_key(Training(steps=100))


def make_key(**changes: object) -> str:
    return build_compatibility_key(Training.model_validate({"steps": 100, **changes}))


def test_mutable_settings_do_not_change_the_key() -> None:
    assert (
        describe_key_difference(
            make_key(steps=200, weightDecay=0.0, microBatchSize=2, model={"biasUpdateRate": 0}), DEFAULT_KEY
        )
        == ""
    )


def add_former_defaults(*paths: str) -> Training:
    """Return the settings of a fine-tune to which an older CRD has added these defaults."""
    fields = {"model": {"pretrained": "owner/model"}, "data": {"path": "/data"}, "lora": {}, "eval": {}}
    for path in paths:
        block, _, name = path.rpartition(".")
        (fields[block] if block else fields)[name] = FORMER_DEFAULTS[path]
    return Training.model_validate(fields)


@pytest.mark.parametrize("path", FORMER_DEFAULTS)
def test_default_of_an_older_crd_does_not_change_the_key(path: str) -> None:
    assert build_compatibility_key(add_former_defaults(path)) == build_compatibility_key(add_former_defaults())


def test_checkpoint_wins_over_a_former_default_that_the_run_cannot_take() -> None:
    training, dropped = drop_former_defaults(
        add_former_defaults(*FORMER_DEFAULTS), {OVERLONG_RECORDS: None, QUANTIZE: True}
    )
    assert dropped == [OVERLONG_RECORDS, QUANTIZE]
    assert training.to_json() == add_former_defaults(*FORMER_DEFAULTS.keys() - FIXED_DEFAULTS).to_json()


@pytest.mark.parametrize(
    "training",
    [add_former_defaults(*FORMER_DEFAULTS), Training.model_validate({"steps": 1, "data": {"overlongRecords": "Skip"}})],
)
def test_other_values_are_kept(training: Training) -> None:
    assert drop_former_defaults(training, FORMER_DEFAULTS) == (training, [])


def test_difference_names_the_setting_and_both_values() -> None:
    assert describe_key_difference(make_key(seed=43), DEFAULT_KEY) == "seed is 43 in the checkpoint and 42 in this job"
    assert (
        describe_key_difference(make_key(model={"preset": "Tiny", "config": {"num_hidden_layers": 4}}), DEFAULT_KEY)
        == "model.num_hidden_layers is 4 in the checkpoint and 3 in this job"
    )


def test_null_is_a_value_in_config_json() -> None:
    """Null differs from unset, because transformers has non-null defaults such as 4096 for `sliding_window`."""

    def with_config(**given: object) -> dict[str, object]:
        config = {"model_type": "mistral", "vocab_size": 256, "hidden_size": 8, "num_hidden_layers": 1, **given}
        return {"config": config}

    written = with_config(sliding_window=None)
    left_out = with_config()
    sent = Training.model_validate({"steps": 1, "model": written}).to_json()
    assert sent["model"]["config"] == written["config"] == without_nulls(written)["config"]
    message = describe_key_difference(make_key(model=written), make_key(model=left_out))
    assert message == "model.config.sliding_window is null in the checkpoint and not set in this job"


def test_many_differences_are_counted() -> None:
    message = describe_key_difference(
        make_key(
            seed=1, model={"preset": "Tiny", "config": {"num_hidden_layers": 4, "hidden_size": 128, "vocab_size": 512}}
        ),
        DEFAULT_KEY,
    )
    assert message.count(" in the checkpoint and ") == 3 and message.endswith("; and 1 more")


def test_malformed_key_is_incompatible() -> None:
    assert describe_key_difference("5ab0", DEFAULT_KEY) == 'the compatibility key "5ab0" is malformed'
    assert describe_key_difference("[1]", DEFAULT_KEY) != "" and describe_key_difference("", DEFAULT_KEY) != ""


def test_key_does_not_depend_on_the_data_location() -> None:
    assert make_key(data={"path": "s3://another-bucket/tokens"}) == DEFAULT_KEY


def test_new_model_field_with_a_default_does_not_change_the_key() -> None:
    class ExtendedModel(Model):
        added: int = 1

    assert build_compatibility_key(Training(steps=100, model=ExtendedModel())) == DEFAULT_KEY


@pytest.mark.parametrize("name", SIZES)
def test_every_architecture_field_changes_the_key(name: str) -> None:
    default = getattr(Model().architecture(), name)
    value = ScoringFunc.SOFTMAX if default is ScoringFunc.SIGMOID else default * 2
    assert describe_key_difference(make_key(model={"preset": "Tiny", "config": {name: value}}), DEFAULT_KEY)


def test_unsupported_key_version_is_reported() -> None:
    assert "has version 2, but this release supports version 1" in describe_key_difference('{"version":2}', DEFAULT_KEY)


def test_children_of_a_very_long_name_are_compared_as_one_value() -> None:
    stored = json.dumps(json.loads(DEFAULT_KEY) | {"x" * 1000: {"a": 1, "b": 2}})
    assert describe_key_difference(stored, DEFAULT_KEY).count("x" * 1000) == 1


@pytest.mark.parametrize(
    ("moved", "is_compatible"),
    [("/models/base/", True), ("s3://bucket/base", True), ("/home/me/instruct", False), ("base", False)],
)
def test_a_model_directory_may_move(moved: str, is_compatible: bool) -> None:
    keys = [make_key(model={"pretrained": name}) for name in ("/home/me/base", moved)]
    assert (describe_key_difference(*keys) == "") is is_compatible
