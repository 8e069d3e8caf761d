"""The limits of the strings and lists in messages, and the decoder that applies them.

Every string, list and dictionary in a report declares its limit on its type. A value that exceeds its limit is
truncated, never refused: the agent does that before it sends a report, and the operator does it again because agents
are not trusted. A newer peer can therefore have higher limits. It can also have more fields, enum values and message
types.
"""

from collections.abc import Callable
from typing import Annotated, Any, Generic, TypeVar

import msgspec
from msgspec import inspect

Value = TypeVar("Value")

TYPE_FIELD = "type"
"""Reports and directives do not have this field. Any future message type must, so that older peers can skip it."""
MAX_RANKS = 64
"""A pod has at most this many ranks and GPUs."""


def limit(length: int, *, keeps_end: bool = False, is_detail: bool = False) -> msgspec.Meta:
    """Declare the maximum length of a string, tuple or dictionary.

    Truncation keeps the start, unless `keeps_end` is set. Details are shortened further if the whole message is too
    large.
    """
    return msgspec.Meta(max_length=length, extra={"keeps_end": keeps_end, "is_detail": is_detail})


Name = Annotated[str, limit(512)]
"""An identifier or address on which the operator acts. Real values are far shorter than the limit."""
Sentence = Annotated[str, limit(500, is_detail=True)]
Text = Annotated[str, limit(4000, is_detail=True)]


class UnknownMessageError(msgspec.DecodeError):
    """A message has a type, or requires an enum value, that only a newer version knows. The receiver should skip it."""


class Codec(Generic[Value]):
    """Converts one message type to and from JSON, within the limits that the type declares.

    An unknown enum value counts as absent. If its field is required and `drops_unknown_parts` is set, so does the
    object that has the field. Otherwise the whole message is unknown.
    """

    def __init__(self, message_type: type[Value], *, drops_unknown_parts: bool) -> None:
        self._decoder = msgspec.json.Decoder(message_type)
        self._type = inspect.type_info(message_type)
        self._drops_unknown_parts = drops_unknown_parts

    def decode(self, data: bytes | str, on_repair: Callable[[], None] = lambda: None) -> Value:
        """Return the message. Raises UnknownMessageError, or msgspec.DecodeError if it is malformed.

        `on_repair` is called if the message needs the much slower decoding that truncates it.
        """
        try:
            return self._decoder.decode(data)
        except msgspec.ValidationError:
            on_repair()
            document = msgspec.json.decode(data)
        if isinstance(document, dict) and TYPE_FIELD in document:
            raise UnknownMessageError(f"the message type {document[TYPE_FIELD]!r:.50} is unknown")
        return self._decoder.decode(msgspec.json.encode(self._fit(document, self._type, 1)))

    def encode(self, message: Value, max_bytes: int) -> bytes:
        """Return the truncated message as JSON.

        The limits of its details are halved until it has at most `max_bytes`.
        """
        document = msgspec.json.decode(msgspec.json.encode(message))
        for halvings in range(13):
            data = msgspec.json.encode(self._fit(document, self._type, 2**halvings))
            if len(data) <= max_bytes:
                break
        return data

    def _fit(self, value: Any, kind: inspect.Type, divisor: int) -> Any:
        """Return JSON data without what exceeds the limits or is unknown.

        Values of a wrong type are left for the decoder.
        """
        match kind:
            case inspect.Metadata():
                return self._fit(_truncate(value, kind, divisor), kind.type, divisor)
            case inspect.UnionType():
                for member in kind.types:
                    value = self._fit(value, member, divisor)
            case inspect.EnumType() if isinstance(value, str) and value not in [member.value for member in kind.cls]:
                raise UnknownMessageError(f"{value!r:.50} is not a known value of {kind.cls.__name__}")
            case inspect.VarTupleType() if isinstance(value, list):
                return self._fit_items(value, kind.item_type, divisor)
            case inspect.DictType() if isinstance(value, dict):
                return {
                    self._fit(key, kind.key_type, divisor): self._fit(item, kind.value_type, divisor)
                    for key, item in value.items()
                }
            case inspect.StructType() | inspect.DataclassType() if isinstance(value, dict):
                return self._fit_fields(value, kind.fields, divisor)
        return value

    def _fit_items(self, items: list[Any], kind: inspect.Type, divisor: int) -> list[Any]:
        fitted = []
        for item in items:
            try:
                fitted.append(self._fit(item, kind, divisor))
            except UnknownMessageError:
                if not self._drops_unknown_parts:
                    raise
        return fitted

    def _fit_fields(self, values: dict[str, Any], fields: tuple[inspect.Field, ...], divisor: int) -> dict[str, Any]:
        fitted = {}
        for field in fields:
            if field.encode_name not in values:
                continue
            value = values[field.encode_name]
            try:
                is_number = isinstance(value, int | float)
                fitted[field.encode_name] = value if is_number else self._fit(value, field.type, divisor)
            except UnknownMessageError:
                is_enum = isinstance(value, str)
                if field.required or not (is_enum or self._drops_unknown_parts):
                    raise
        return fitted


def _truncate(value: Any, kind: inspect.Metadata, divisor: int) -> Any:
    length = getattr(kind.type, "max_length", None)
    if length is None or kind.extra is None or not isinstance(value, str | list | dict):
        return value
    if kind.extra["is_detail"]:
        length = max(1, length // divisor)
    if isinstance(value, dict):
        return dict(list(value.items())[:length])
    return value[-length:] if kind.extra["keeps_end"] else value[:length]
