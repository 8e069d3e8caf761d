"""Tests which files of a directory count as test or validation data."""

import pytest

from ciuic_trainer.preparation.split_names import (
    find_evaluation_files,
    find_plain_evaluation_files,
    find_separated_evaluation_files,
)


@pytest.mark.parametrize(
    ("trained", "left_out"),
    [
        ("train.jsonl", "dev.jsonl test.jsonl validation.jsonl"),
        ("chat.jsonl", "Test.JSONL.gz eval_data.json testset-2.csv"),
        ("data/train-00000-of-00001-9f8e.parquet", "data/test-00000-of-00001-a1b2.parquet"),
        ("train/a.jsonl", "test/a.jsonl valid/b.jsonl"),
        ("train_sft.jsonl train.jsonl", "gsm8k_test.jsonl test_sft.jsonl"),
        ("qa_zh.json", "qa_dev_zh.json qa_zh.test.json"),
        ("train.bin", "val.bin"),
        ("训练集.csv", "测试集.csv 验证数据.csv"),
        ("train.jsonl blood_test_qa.jsonl dev_ops.jsonl latest.jsonl contest.jsonl train_val.jsonl", ""),
        ("xray.jsonl blood_test.jsonl unit_test_writing/a.jsonl", ""),
        ("dev.jsonl test.jsonl", ""),
        ("train.jsonl validation_rules.jsonl", "test_v2.jsonl test_v3/a.jsonl val_processed.jsonl"),
        ("chat.jsonl test_taking_tips.jsonl", ""),
        ("医疗问答训练集.json 血液测试问答.json", "医疗问答测试集.json 医疗问答验证集.json"),
        ("模型训练问答训练集.json", "test_v2.json 模型训练问答测试集.json"),
        ("train.json", "QATest.json TestB/a.json testA.json test_a.json testb.json valClean.json"),
        ("qaTrain.json bloodTestQA.json devOps.json Testimony.json values.json", "qaDev.json testA.json"),
        ("训练集A.csv", "测试集A.csv"),
        ("chat.json testA.json", ""),
    ],
)
@pytest.mark.parametrize("directory", ["/test/data", "s3://bucket/dev/"])
def test_splits_are_told_from_subjects(directory, trained, left_out):
    prefix = directory.rstrip("/") + "/"
    names = [prefix + name for name in f"{trained} {left_out}".split()]
    assert find_evaluation_files(directory, names) == [prefix + name for name in left_out.split()]


def test_the_selection_of_stored_runs_is_unchanged():
    names = ["train.jsonl", "test.jsonl", "qa_val.jsonl", "test_v2.jsonl", "问答训练集.json", "问答测试集.json"]
    assert find_plain_evaluation_files("d", [f"d/{name}" for name in names]) == ["d/qa_val.jsonl", "d/test.jsonl"]
    separated = find_separated_evaluation_files("d", [f"d/{name}" for name in (*names, "testA.json")])
    assert separated == ["d/qa_val.jsonl", "d/test.jsonl", "d/test_v2.jsonl", "d/问答测试集.json"]


def test_pattern_selects_every_file_that_it_matches():
    assert find_evaluation_files("/data/*.jsonl", ["/data/train.jsonl", "/data/test.jsonl"]) == []
