"""
Converting the arguments and the result of a service's operation according to its annotations.

An *operation* is a method that one process, the caller, runs in another, the host. The caller uses `encode_arguments`
and `decode_result` of `Operation`, and the host uses `decode_arguments` and `encode_result`.

Values are sent as *plain values*, such as numbers, strings, lists and dicts, without any class names. This is the form
in which a map with a `value_type` stores them, with the differences that `encoding.calls` lists. Each side uses its own
annotations, so the caller may have a different version of a class, or none at all.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Sequence
from functools import cached_property, partial
from hashlib import sha256
from inspect import Parameter
from typing import Any, Final, get_type_hints

from coordlib.api.encoding.calls import CallCodec
from coordlib.api.encoding.codec import decode_value, encode_value
from coordlib.api.encoding.marks import Marks, read_marks
from coordlib.api.encoding.renames import find_rename
from coordlib.api.encoding.unfit import Unfit
from coordlib.api.transactions.calls.service_errors import declared_by
from coordlib.cbor import Encoded
from coordlib.errors import RemoteProtocolError, UsageError, ValueUnreadable

__all__ = ["Operation", "digest_of"]

Arguments = tuple[list[Any], dict[str, Any]]

_POSITIONAL_KINDS: Final = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD, Parameter.VAR_POSITIONAL)


class Operation:
    """
    A method of a service, with the logic to encode and decode its arguments and result.

    The annotations are only read on the first call, by which time any forward references can be resolved.

    Args:
        function: The method without its `self` parameter, or None if the caller only has its name. The host passes a
            bound method. A caller has no instance, and passes a `partial` that fills in `self`.
    """

    def __init__(self, name: str, function: Any = None) -> None:
        self.name = name
        self.function = function
        # A `partial` has the right signature, but the annotations and `@raises` are on the function that it wraps.
        self._method = function.func if isinstance(function, partial) else function
        self.declared_errors = declared_by(self._method)

    @cached_property
    def _types(self) -> dict[str, Any]:
        """The method's annotations by parameter name, with the return annotation under "return"."""
        try:
            is_annotated = inspect.isroutine(self._method) and hasattr(self._method, "__annotations__")
            return get_type_hints(self._method) if is_annotated else {}
        except (NameError, TypeError, AttributeError, SyntaxError) as error:
            raise UsageError(
                f"an annotation of {self.name}() cannot be read: {error}. Define or import its types in the module, "
                "not in a function or under TYPE_CHECKING"
            ) from None

    @cached_property
    def _signature(self) -> inspect.Signature:
        return inspect.signature(self.function)

    @cached_property
    def _parameter_names(self) -> tuple[list[str], list[str]]:
        """The names of the parameters that can receive an argument by position, and by keyword."""
        parameters = self._signature.parameters.values()
        positional = [parameter.name for parameter in parameters if parameter.kind in _POSITIONAL_KINDS]
        keywords = [parameter.name for parameter in parameters if parameter.kind != Parameter.VAR_POSITIONAL]
        return positional, keywords

    @cached_property
    def _argument_codecs(self) -> dict[str, CallCodec]:
        annotated = get_type_hints(self._method, include_extras=True)
        return {
            name: CallCodec(self._types.get(name, Any), f"argument {name}", annotated.get(name, Any))
            for name in self._signature.parameters
        }

    @cached_property
    def _result_codec(self) -> CallCodec:
        return CallCodec(self._types.get("return", Any), "result")

    def _convert(
        self, convert: Callable[[CallCodec, Any], Any], args: Sequence[Any], kwargs: dict[str, Any]
    ) -> Arguments:
        """Replace each argument with `convert(codec, value)`, keeping its position or keyword."""
        if not self._types:
            return list(args), kwargs  # there are no annotations to convert by
        try:
            self._signature.bind(*args, **kwargs)
        except TypeError as error:
            raise UsageError(f"{self.name}() was not called: {error}") from None
        # `bind` has succeeded, so an argument without a parameter of its own belongs to `*args` or `**kwargs`, which
        # come last in these lists.
        positional, keywords = self._parameter_names
        converted_args = []
        for position, value in enumerate(args):
            name = positional[position] if position < len(positional) else positional[-1]
            converted_args.append(convert(self._argument_codecs[name], value))
        converted_kwargs = {}
        for keyword, value in kwargs.items():
            name = keyword if keyword in keywords else keywords[-1]
            converted_kwargs[keyword] = convert(self._argument_codecs[name], value)
        return converted_args, converted_kwargs

    def encode_arguments(self, args: Sequence[Any], kwargs: dict[str, Any]) -> bytes:
        """
        Encode the arguments of a call.

        Raise `UsageError` if they do not match the parameters or cannot be encoded.
        """
        sent_args, sent_kwargs = self._convert(lambda codec, value: Encoded(codec.encode(value)), args, kwargs)
        return encode_value([sent_args, sent_kwargs], "(args, kwargs)", keeps_order=True, marks={})

    def decode_arguments(self, payload: bytes) -> Arguments:
        """Decode the arguments of a call. Raise `UsageError` if they do not match the parameters."""
        decoded = decode_value(payload)
        if type(decoded) is not list or len(decoded) != 2:  # it must be [args, kwargs]
            raise RemoteProtocolError("malformed arguments")
        marks = None

        def get_marks() -> Marks:
            nonlocal marks
            if marks is None:  # read them only once, and before an argument is changed
                marks = read_marks(payload, decoded)
            return marks

        def accept(codec: CallCodec, plain: Any) -> Any:
            try:
                return codec.accept(plain, payload, get_marks)
            except Unfit as unfit:
                raise UsageError(
                    f"{self.name}() was not called: {unfit.place(codec.root)} does not fit its annotation: "
                    f"{unfit.why}{_rename_advice(codec, plain)}"
                ) from None

        return self._convert(accept, *decoded)

    def encode_result(self, result: Any) -> bytes:
        """Encode a result. Raise `UsageError` if it does not match the annotation or cannot be encoded."""
        try:
            return self._result_codec.encode(result)
        except UsageError as error:
            why = str(error).partition(". Nothing was ")[0]  # that reassurance is untrue of the call
            raise UsageError(f"{self.name}() has run, but {why}") from None

    def decode_result(self, data: bytes) -> Any:
        """Decode a result. Raise `ValueUnreadable` if it does not match the annotation."""
        try:
            return self._result_codec.decode(data)
        except (Unfit, UsageError) as error:
            why = f"{error.place('result')}: {error.why}" if isinstance(error, Unfit) else error
            why = f"{why}{_rename_advice(self._result_codec, decode_value(data))}"
            raise ValueUnreadable(
                f"{self.name}() has run, but its result does not fit the caller's annotation: {why}",
                value=decode_value(data),
            ) from None


def _rename_advice(codec: CallCodec, plain: Any) -> str:
    """Return a further sentence for the error about a value that does not fit, if it seems to have a renamed field."""
    rename = find_rename(codec.value_type, plain)
    return "" if rename is None else f". {rename.advice('It')}"


def digest_of(payload: bytes) -> bytes:
    """Return a hash of encoded arguments that does not depend on the order of their keywords or keys."""
    return sha256(repr(_sorted(decode_value(payload))).encode()).digest()


def _sorted(plain: Any) -> Any:
    if type(plain) is dict:
        return {key: _sorted(plain[key]) for key in sorted(plain)}
    return type(plain)(map(_sorted, plain)) if type(plain) in (list, tuple) else plain
