"""
Conversion of ids to and from text. Each format has a fixed width, so the strings sort in the same order as the numbers.

=========  ======  =======================================  ==============================================
format     length  alphabet, in ASCII order                 intended for
=========  ======  =======================================  ==============================================
base32     13      0-9 A-Z without I, L, O, U (Crockford)   people: can be read aloud
base62     11      0-9 A-Z a-z                              URLs; needs a case-sensitive order
hex        16      0-9 a-f                                  machines
=========  ======  =======================================  ==============================================

The parsers of base32 and hex ignore case. Otherwise, the parsers only accept what the formatters produce, and reject
Crockford's aliases I, L and O, missing leading zeros, and whitespace. Because an id has several spellings, use the
parsed number as the key of a table or a cache, and not the text that a user has sent.
"""

from __future__ import annotations

from typing import Final

from coordlib.errors import UsageError

__all__ = ["from_base32", "from_base62", "from_hex", "to_base32", "to_base62", "to_hex"]

_ID_MAX: Final = (1 << 63) - 1


class _Format:
    """A fixed-width text format for ids, defined by its digits in ascending order."""

    def __init__(self, name: str, digits: str, width: int, *, ignores_case: bool) -> None:
        self.name = name
        self.digits = digits
        self.width = width
        self.weights = [len(digits) ** power for power in reversed(range(width))]  # of each place, from the left
        self.values = {digit: value for value, digit in enumerate(digits)}
        if ignores_case:
            self.values |= {digit.swapcase(): value for value, digit in enumerate(digits)}

    def format(self, number: int) -> str:
        if isinstance(number, bool) or not isinstance(number, int) or not 0 <= number <= _ID_MAX:
            raise UsageError(f"an id must be an int from 0 to 2**63 - 1, not {number!r}")
        base = len(self.digits)
        return "".join([self.digits[number // weight % base] for weight in self.weights])

    def parse(self, text: str) -> int:
        if not isinstance(text, str):
            raise UsageError(f"the {self.name} text of an id must be a str, not {text!r}")
        if len(text) != self.width:
            raise UsageError(
                f"the {self.name} text of an id has {self.width} characters, not {len(text)}: {text[:80]!r}"
            )
        base = len(self.digits)
        number = 0
        try:
            for digit in text:
                number = number * base + self.values[digit]
        except KeyError:
            raise UsageError(
                f"{text!r} is not the {self.name} text of an id: "
                f"{digit!r} at place {text.index(digit) + 1} is not in {self.digits}"
            ) from None
        if number > _ID_MAX:
            raise UsageError(
                f"{text!r} is not the {self.name} text of an id: the largest id is 2**63 - 1, {self.format(_ID_MAX)!r}"
            )
        return number


_BASE32: Final = _Format("base32", "0123456789ABCDEFGHJKMNPQRSTVWXYZ", 13, ignores_case=True)
_BASE62: Final = _Format(
    "base62", "0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz", 11, ignores_case=False
)
_HEX: Final = _Format("hex", "0123456789abcdef", 16, ignores_case=True)


def to_base32(number: int) -> str:
    """
    Format an id as 13 upper-case characters of Crockford's base32.

    Raises:
        UsageError: `number` is not an int from 0 to 2**63 - 1.

    Source: https://www.crockford.com/base32.html, without the check symbol.
    """
    return _BASE32.format(number)


def from_base32(text: str) -> int:
    """
    Parse an id that was formatted by `to_base32`, in either case. Crockford's aliases and hyphens are rejected.

    Because case is ignored, use the parsed number and not the text as the key of a table or a cache.

    Raises:
        UsageError: `text` is not in that format. The message describes the problem.
    """
    return _BASE32.parse(text)


def to_base62(number: int) -> str:
    """
    Format an id as 11 base62 characters (0-9, A-Z and a-z).

    The strings sort like the ids when they are compared byte by byte, but not under a locale's collation.

    Raises:
        UsageError: `number` is not an int from 0 to 2**63 - 1.
    """
    return _BASE62.format(number)


def from_base62(text: str) -> int:
    """
    Parse an id that was formatted by `to_base62`. Case matters, because base62 has different digits in each.

    Raises:
        UsageError: `text` is not in that format. The message describes the problem.
    """
    return _BASE62.parse(text)


def to_hex(number: int) -> str:
    """
    Format an id as 16 lower-case hexadecimal digits.

    Raises:
        UsageError: `number` is not an int from 0 to 2**63 - 1.
    """
    return _HEX.format(number)


def from_hex(text: str) -> int:
    """
    Parse an id that was formatted by `to_hex`, in either case. As with `from_base32`, use the number as your key.

    Raises:
        UsageError: `text` is not in that format. The message describes the problem.
    """
    return _HEX.parse(text)
