"""Tests which datasets have the same digest."""

import random
import subprocess
import sys
import uuid

import pytest

from ciuic.hook.resume import data_digest
from ciuic.hook.resume.data_digest import compute_data_digest

torch = pytest.importorskip("torch")
datasets = pytest.importorskip("datasets")
numpy = pytest.importorskip("numpy")
data = torch.utils.data


def make_row(n):
    return {
        "tokens": [n, None, 2] if n == 3 else list(range(n % 5)),
        "text": None if n % 7 == 0 else f"第{n}行",
        "messages": [{"role": "user", "content": str(n)}] * (n % 3),
        "mask": [n % 2 == 0],
        "grid": [[n / 3], []],
        "label": n % 2,
    }


class Augmented(data.Dataset):
    def __len__(self):
        return 40

    def __getitem__(self, index):
        raise AssertionError("the script's code was called")


class AugmentedList(list):
    __getitem__ = __iter__ = Augmented.__getitem__


ROWS = list(map(make_row, range(40)))
GRID = torch.arange(120.0).view(40, 3)
TABLE = datasets.Dataset.from_list(ROWS)
SELECTIONS = {
    "list": lambda order: [ROWS[n] for n in order],
    "list subclass": lambda order: AugmentedList(ROWS[n] for n in order),
    "list of tensors": lambda order: [(GRID[n], GRID[n, 0], numpy.int64(n)) for n in order],
    "tensor": lambda order: GRID[order].bfloat16(),
    "array": lambda order: GRID.numpy()[order],
    "tensors": lambda order: data.TensorDataset(GRID[order], torch.tensor(order) > 5),
    "table": lambda order: datasets.Dataset.from_list([ROWS[n] for n in order]),
    "table with indices": TABLE.select,
    "table with a transform": lambda order: TABLE.select(order).with_transform(Augmented().__getitem__),
    "subset": lambda order: data.Subset(Augmented(), order),
    "subset of a subset": lambda order: data.Subset(data.Subset(Augmented(), torch.tensor(order)), range(len(order))),
    "subset of shuffled rows": lambda order: data.Subset([ROWS[n] for n in (*order, 39)], range(len(order))),
    "concatenation": lambda order: data.ConcatDataset([GRID[order[:9]], GRID[order[9:]]]),
    "loader": lambda order: data.DataLoader(GRID[order], shuffle=True),
    "sampler": lambda order: data.DataLoader(Augmented(), sampler=data.SubsetRandomSampler(order)),
}


@pytest.mark.parametrize("kind", SELECTIONS)
def test_digest_ignores_a_shuffle_but_not_another_split(kind):
    select = SELECTIONS[kind]
    state = torch.get_rng_state()
    digest = compute_data_digest(select(list(range(30))))
    assert digest
    assert compute_data_digest(select(random.Random(0).sample(range(30), 30))) == digest
    assert compute_data_digest(select([*range(29), 31])) not in ("", digest)
    assert torch.equal(torch.get_rng_state(), state)


@pytest.mark.parametrize("build", [list, datasets.Dataset.from_list])
@pytest.mark.parametrize("column", ROWS[0])
def test_exchanging_values_between_rows_changes_the_digest(build, column):
    rows = [dict(row) for row in ROWS]
    rows[1][column], rows[2][column] = rows[2][column], rows[1][column]
    assert compute_data_digest(build(rows)) != compute_data_digest(build(ROWS))
    others = {"is_used": lambda name: name != column}
    assert compute_data_digest(build(rows), **others) == compute_data_digest(build(ROWS), **others) != ""


def test_layout_of_a_table_does_not_matter(tmp_path):
    TABLE.save_to_disk(tmp_path, num_shards=3)
    layouts = [
        datasets.load_from_disk(tmp_path),
        datasets.concatenate_datasets([TABLE.select(range(n, n + 1)) for n in range(40)]),
        TABLE.shuffle(seed=0).flatten_indices(writer_batch_size=7),
        TABLE.select_columns(TABLE.column_names[::-1]),
        TABLE.cast_column("text", datasets.Value("large_string")),
        TABLE.cast_column("tokens", datasets.LargeList(datasets.Value("int64"))),
        TABLE.with_format("torch"),
    ]
    assert set(map(compute_data_digest, layouts)) == {compute_data_digest(TABLE)}


def test_tables_of_arrays_are_read():
    features = datasets.Features(
        image=datasets.Array2D((1, 3), "float32"), pair=datasets.List(datasets.Value("int8"), 2)
    )
    table = datasets.Dataset.from_dict({"image": GRID[:, None].tolist(), "pair": [[1, 2]] * 40}, features)
    assert compute_data_digest(table.select(range(5, 9))) == compute_data_digest(table.select([8, 5, 7, 6])) != ""
    assert compute_data_digest(table.select(range(5, 9))) != compute_data_digest(table.select(range(4)))


def test_layout_of_a_tensor_does_not_matter():
    array = GRID.numpy()
    layouts = [GRID.T.contiguous().T, GRID.repeat(1, 2)[:, 3:], numpy.asfortranarray(array), array.astype(">f4")]
    assert set(map(compute_data_digest, layouts)) == {compute_data_digest(GRID)}
    assert compute_data_digest([GRID[:1, 1]]) == compute_data_digest([torch.ones(1)])


def test_digest_is_the_same_in_every_process():
    code = (
        "from ciuic.hook.resume.data_digest import compute_data_digest as digest;"
        "print(digest([{key: [key, n] for key in set('abcdef')} for n in set('ghijkl')]))"
    )
    outputs = {
        subprocess.check_output([sys.executable, "-c", code], env={"PYTHONHASHSEED": seed}).strip() for seed in "12"
    }
    assert len(outputs) == 1 and all(outputs)


@pytest.mark.parametrize("build", [list, datasets.Dataset.from_list])
def test_directories_and_uuids_of_one_start_are_left_out(build):
    def read(directory, name):
        return compute_data_digest(build([{"id": str(uuid.uuid4()), "image": f"/tmp/{directory}/{name}"}]))

    assert read("first", "cat.png") == read("second", "cat.png") != read("first", "dog.png")


@pytest.mark.parametrize(
    "unknown",
    [
        None,
        [],
        Augmented(),
        iter(ROWS),
        [object()],
        [{1, 2}],
        [GRID.to_sparse()],
        numpy.array([{}]),
        TABLE.to_iterable_dataset(),
    ],
    ids=lambda value: type(value).__name__,
)
def test_other_data_is_unknown(unknown):
    assert compute_data_digest(unknown) == ""


def test_large_data_is_unknown_without_being_read(monkeypatch):
    huge = torch.zeros(1, 1).expand(10, 2**40)
    assert compute_data_digest(huge) == ""
    assert compute_data_digest(data.Subset(huge, [1])) not in ("", compute_data_digest(data.Subset(huge, [2])))
    monkeypatch.setattr(data_digest, "MAX_BYTES", 2000)
    assert compute_data_digest(TABLE) == compute_data_digest(ROWS) == ""


def test_small_selection_of_a_large_table_is_read(monkeypatch):
    table = datasets.concatenate_datasets([TABLE] * 100)
    selections = [table.select(rows) for rows in ([3, 3999, 7], [7, 3, 39], [3, 3999, 8])]
    expected = list(map(compute_data_digest, selections))
    monkeypatch.setattr(data_digest, "MAX_BYTES", 20 * data_digest.SLICE_BYTES)
    assert list(map(compute_data_digest, selections)) == expected
    assert expected[0] == expected[1] != expected[2]
    assert compute_data_digest(table) == compute_data_digest(table.shuffle(seed=0)) == ""
    assert compute_data_digest(data.Subset(selections[0], [1])) == compute_data_digest(data.Subset(table, [1]))
