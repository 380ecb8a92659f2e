"""The classes for which `__next__` does not show whether a function can consume an instance that it is given."""

from __future__ import annotations

from typing import Final

__all__ = ["ITERATOR_ATTRIBUTES"]

ITERATOR_ATTRIBUTES: Final = {
    # These stand for a file, such as an uploaded one, without being iterators.
    "django.core.files.base.File": "file",
    "starlette.datastructures.UploadFile": "file",
    "tempfile._TemporaryFileWrapper": "file",
    "werkzeug.datastructures.file_storage.FileStorage": "stream",
    # These merely have every special method. Flask's `request` is a `LocalProxy`.
    "unittest.mock.NonCallableMock": None,
    "werkzeug.local.LocalProxy": None,
}
"""The entries of `coordlib.frameworks.iterator_attributes`."""
