"""Computes a digest of the rows that a dataset has stored, whatever their order.

Each row gets a checksum, and the digest covers the sorted checksums. A shuffle therefore keeps the digest, and another
split or fold changes it. Only the storage of known containers is read: Arrow tables, lists, tensors and arrays, and the
datasets and loaders of PyTorch that hold them. No `__getitem__`, transform or random generator is ever called.

Invariants
----------
- The same rows give the same digest in every process, however they are laid out in memory.
- Data of any other kind, or beyond `MAX_BYTES`, has no digest. Of a subset of such data, the indices are read instead.
  Of a large Arrow table, a small selection is read row by row.
"""

from __future__ import annotations

import array
import hashlib
import re
import sys
import zlib
from collections import UserDict
from collections.abc import Callable, Iterable, Sequence
from pathlib import PurePath
from typing import Any

MAX_BYTES = 512 * 2**20
VALUE_BYTES = 256
"""Each value, such as a text or a list of tokens, counts as at least this size, because it takes a call to read."""
TENSOR_BYTES = 2048
SLICE_BYTES = 16384
"""The cost of an Arrow value that is read by itself."""
PYTHON_NUMBER_BYTES = 32
MAX_DEPTH = 16
_VOLATILE_TEXT = re.compile(rb"/\S*/(?=[^\s/]+\Z)|[0-9a-f]{8}(-?[0-9a-f]{4}){3}-?[0-9a-f]{12}\Z")
"""The directory of an absolute path, and a UUID. Either may be new after each start."""
_TORCH_DATA = "torch.utils.data"


class _UnknownDataError(Exception):
    """The data is too large, or of a kind that only the script's own code can read."""


def compute_data_digest(*datasets: object, is_used: Callable[[str], bool] = lambda column: True) -> str:
    """Return the digest of the rows of datasets or loaders, or an empty string if they are unknown.

    `is_used` selects the columns of rows that have names for them.
    """
    reader = _Reader(is_used)
    try:
        checksums = [checksum for data in datasets for checksum in reader.read_rows(data)]
    except _UnknownDataError:
        return ""
    return hashlib.sha256(array.array("I", sorted(checksums))).hexdigest()[:16] if checksums else ""


def is_dataset(value: object) -> bool:
    """Return whether an object is a dataset or a loader of PyTorch, or a dataset of Hugging Face."""
    return _is_instance(value, _TORCH_DATA, "Dataset", "DataLoader") or _is_instance(value, "datasets", "Dataset")


def _is_instance(value: object, module: str, *names: str) -> bool:
    """Check the class of a value without importing the library. The script may have its own module of that name."""
    classes = (getattr(sys.modules.get(module), name, None) for name in names)
    return any(isinstance(kind, type) and kind in type(value).__mro__ for kind in classes)


def _is_array(value: object) -> bool:
    return _is_instance(value, "torch", "Tensor") or _is_instance(value, "numpy", "ndarray", "generic")


def _combine(checksums: Iterable[int]) -> int:
    return zlib.crc32(array.array("I", checksums))


def _join_columns(columns: Sequence[Sequence[int]]) -> list[int]:
    if not columns:
        raise _UnknownDataError
    return list(map(_combine, zip(*columns)))


def _hash_text(text: Any) -> int:
    volatile = _VOLATILE_TEXT.match(text)
    return zlib.crc32(text[volatile.end() :] if volatile else text)


class _Reader:
    """Reads the checksums of one dataset's rows, in their stored order."""

    def __init__(self, is_used: Callable[[str], bool]) -> None:
        self._is_used = is_used
        self._remaining_bytes = MAX_BYTES
        self._has_subset = False

    def _spend(self, values: int, size_bytes: int = 0) -> None:
        """Account for data before it is read."""
        cost = max(values * VALUE_BYTES, size_bytes)
        if cost > self._remaining_bytes:
            raise _UnknownDataError
        self._remaining_bytes -= cost

    # --- Datasets ---

    def read_rows(self, data: Any) -> list[int]:
        if isinstance(data, (list, tuple)):
            stored: Any = list if isinstance(data, list) else tuple  # A subclass may transform what it returns.
            self._spend(stored.__len__(data))
            return [self._read_value(row, 0) for row in stored.__iter__(data)]
        if _is_array(data):
            return self._read_array_rows(data)
        if _is_instance(data, "datasets", "Dataset"):
            return self._read_arrow_dataset(data)
        if _is_instance(data, _TORCH_DATA, "DataLoader"):
            sampler = getattr(data.batch_sampler, "sampler", data.sampler)
            if _is_instance(sampler, _TORCH_DATA, "SubsetRandomSampler"):
                return self._read_subset(data.dataset, vars(sampler).get("indices"))
            return self.read_rows(data.dataset)
        attributes = getattr(data, "__dict__", {})
        if _is_instance(data, _TORCH_DATA, "Subset"):
            return self._read_subset(attributes.get("dataset"), attributes.get("indices"))
        if _is_instance(data, _TORCH_DATA, "TensorDataset"):
            return _join_columns([self.read_rows(tensor) for tensor in attributes.get("tensors", ())])
        if _is_instance(data, _TORCH_DATA, "ConcatDataset") and "datasets" in attributes:
            return [checksum for part in attributes["datasets"] for checksum in self.read_rows(part)]
        raise _UnknownDataError

    def _read_subset(self, dataset: object, indices: Any) -> list[int]:
        if not isinstance(indices, (list, tuple, range)) and not _is_array(indices):
            raise _UnknownDataError
        self._has_subset = True
        self._spend(len(indices))
        positions = list(map(int, indices.tolist() if _is_array(indices) else indices))
        try:
            rows = self.read_rows(dataset)
            return [rows[position] for position in positions]
        except (_UnknownDataError, IndexError):  # A subclass may return more rows than it stores.
            if _is_instance(dataset, _TORCH_DATA, "Subset"):
                raise _UnknownDataError from None  # The positions are those in another selection.
            return [position % 2**32 for position in positions]

    # --- Python values ---

    def _read_value(self, value: Any, depth: int) -> int:
        if depth > MAX_DEPTH:
            raise _UnknownDataError
        if value is None or type(value) in (bool, int, float):
            return zlib.crc32(repr(value).encode())
        if isinstance(value, (str, PurePath)):
            value = str(value).encode(errors="replace")
        if isinstance(value, bytes):
            self._spend(0, len(value))
            return _hash_text(value)
        if type(value) is list or isinstance(value, tuple):
            self._spend(0, len(value) * PYTHON_NUMBER_BYTES)
            if set(map(type, value)) <= {int, float}:
                return zlib.crc32(array.array("d", value))
            self._spend(len(value))
            return _combine(self._read_value(item, depth + 1) for item in value)
        if _is_array(value):
            self._spend(0, TENSOR_BYTES)
            return zlib.crc32(self._read_bytes(value))
        return self._read_fields(value, depth)

    def _read_fields(self, value: Any, depth: int) -> int:
        if isinstance(value, UserDict):
            value = value.data
        elif hasattr(type(value), "__dataclass_fields__"):
            value = getattr(value, "__dict__", None)
        if not isinstance(value, dict) or not set(map(type, dict.keys(value))) <= {str, int}:
            raise _UnknownDataError
        fields = {str(name): item for name, item in dict.items(value) if depth or self._is_used(str(name))}
        self._spend(len(fields))
        return _combine(self._read_value(fields[name], depth + 1) for name in sorted(fields))

    # --- Tensors and arrays ---

    def _read_array_rows(self, values: Any) -> list[int]:
        if not values.ndim or not len(values):
            raise _UnknownDataError
        self._spend(len(values))
        content = self._read_bytes(values)
        width = len(content) // len(values)
        return [zlib.crc32(content[row * width : (row + 1) * width]) for row in range(len(values))]

    def _read_bytes(self, values: Any) -> memoryview:
        """Return the elements of a tensor or an array in row-major order."""
        numpy: Any = sys.modules.get("numpy")
        if numpy is None:
            raise _UnknownDataError
        if _is_instance(values, "torch", "Tensor"):
            torch: Any = sys.modules["torch"]
            is_plain = type(values).__torch_dispatch__ is torch.Tensor.__torch_dispatch__
            if not is_plain or values.layout != torch.strided or values.is_meta or values.is_nested:
                raise _UnknownDataError
            self._spend(0, values.numel() * values.element_size())
            flat = values.detach().cpu().resolve_conj().resolve_neg().contiguous().view(-1)
            # A single element is contiguous with any stride, but can be viewed as bytes only with a stride of 1.
            return memoryview(flat.as_strided(flat.shape, (1,)).view(torch.uint8).numpy())
        if values.dtype.kind not in "biufc":  # Objects are addresses, and text and records have padding.
            raise _UnknownDataError
        self._spend(0, values.nbytes)
        return memoryview(numpy.ascontiguousarray(values, values.dtype.newbyteorder("=")).reshape(-1).view("uint8"))

    # --- Arrow ---

    def _read_arrow_dataset(self, dataset: Any) -> list[int]:
        """Read the whole table in its stored order, which is the fastest for a mapped file, and then select rows."""
        names = [name for name in sorted(dataset.data.column_names) if self._is_used(name)]
        selection = dataset._indices
        remaining_bytes = self._remaining_bytes
        try:
            rows = self._read_arrow_table(dataset.data.table, names)
        except _UnknownDataError:
            if selection is None or not selection.num_rows or self._has_subset:  # Stored digests have its indices.
                raise
            self._remaining_bytes = remaining_bytes
            self._spend(0, selection.num_rows * len(names) * SLICE_BYTES)
            # Arrow's own `take` would first copy all chunks into one.
            return self._read_arrow_table(dataset.data.fast_gather(selection.column(0).to_pylist()), names)
        if selection is None:
            return rows
        self._spend(selection.num_rows)
        return [rows[position] for position in selection.column(0).to_numpy().tolist()]

    def _read_arrow_table(self, table: Any, names: Sequence[str]) -> list[int]:
        columns = [table[name] for name in names]
        self._spend(table.num_rows * len(columns))  # This comes first, because measuring a large table takes long.
        self._spend(0, sum(column.nbytes for column in columns))
        return _join_columns(
            [[checksum for chunk in column.chunks for checksum in self._read_arrow(chunk)] for column in columns]
        )

    def _read_arrow(self, values: Any) -> list[int]:
        """Return a checksum for each value of an Arrow array."""
        types = sys.modules["pyarrow"].types
        kind = values.type
        if values.null_count == len(values):
            return [0] * len(values)
        if values.null_count:  # The storage of a null is undefined.
            present = iter(self._read_arrow(values.drop_null()))
            return [next(present) if is_valid else 0 for is_valid in values.is_valid().to_pylist()]
        if hasattr(kind, "storage_type"):
            return self._read_arrow(values.storage)
        if types.is_dictionary(kind):
            entries = self._read_arrow(values.dictionary)
            return [entries[index] for index in values.indices.to_pylist()]
        if types.is_struct(kind):
            self._spend(len(values) * kind.num_fields)
            fields = dict(zip((field.name for field in kind), values.flatten()))  # A set may have ordered them.
            return _join_columns([self._read_arrow(fields[name]) for name in sorted(fields)])
        if types.is_list(kind) or types.is_large_list(kind) or types.is_fixed_size_list(kind):
            return self._read_arrow_lists(values)
        if types.is_temporal(kind) or types.is_decimal(kind):
            return [0] * len(values)  # A time may be that of this start.
        return [self._read_scalar(value) for value in values.to_pylist()]

    def _read_scalar(self, value: object) -> int:
        if isinstance(value, str):
            value = value.encode()
        return _hash_text(value) if isinstance(value, bytes) else self._read_value(value, 1)

    def _read_arrow_lists(self, lists: Any) -> list[int]:
        arrow = sys.modules["pyarrow"]
        items = lists.flatten()
        kind = items.type
        if arrow.types.is_integer(kind) or arrow.types.is_floating(kind) or arrow.types.is_boolean(kind):
            if items.null_count:  # NumPy would get another type for the whole chunk.
                items = items.fill_null(arrow.scalar(0).cast(kind))
            content = memoryview(items.to_numpy(zero_copy_only=False))
        else:
            self._spend(len(items))
            content = memoryview(array.array("I", self._read_arrow(items)))
        checksums = []
        start = 0
        for length in sys.modules["pyarrow.compute"].list_value_length(lists).to_numpy().tolist():
            checksums.append(zlib.crc32(content[start : start + length]))
            start += length
        return checksums
