"""What a function can consume of the arguments that it is given, where `__next__` does not show that."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import Any, Final

__all__ = ["ITERATOR_ATTRIBUTES", "find_uploads"]

ITERATOR_ATTRIBUTES: Final = {
    # These stand for a file, such as an uploaded one, without being iterators.
    "django.core.files.base.File": "file",
    "starlette.datastructures.UploadFile": "file",
    "tempfile._TemporaryFileWrapper": "file",
    "werkzeug.datastructures.file_storage.FileStorage": "stream",
    # These merely have every special method. Flask's `request` is a `LocalProxy`.
    "unittest.mock.NonCallableMock": None,
    "werkzeug.local.LocalProxy": None,
    # These never run out, so a retry simply takes the next values.
    "coordlib.api.ids.generators._IdsBase": None,
    "itertools.count": None,
    "itertools.cycle": None,
}
"""The entries of `coordlib.frameworks.iterator_attributes`."""

_UPLOADS: Final = (
    ("django.core.files.base", "File"),
    ("starlette.datastructures", "UploadFile"),
    ("werkzeug.datastructures", "FileStorage"),
)
_VIEW_ARGUMENTS: Final = (
    ("django.http.request", "HttpRequest"),
    ("django.views.generic.base", "View"),
    ("rest_framework.request", "Request"),
    ("starlette.requests", "Request"),
)


def find_uploads(arguments: Sequence[object]) -> list[object]:
    """Return the files that the request of a view with these `arguments` has parsed so far."""
    request = _request_of(arguments)
    if request is None:
        return []
    # The public attributes would parse the body, so look into whichever mappings the request already has.
    upload_classes = _imported(_UPLOADS)
    fields = (field for value in list(vars(request).values()) for field in _fields_of(value))
    return [field for field in fields if issubclass(type(field), upload_classes)]


def _fields_of(value: Any) -> list[object]:
    """Return all values of a mapping, including those of a repeated key, or [] for any other object."""
    if hasattr(type(value), "multi_items"):  # Starlette
        return [field for _, field in value.multi_items()]
    if hasattr(type(value), "getlist") and issubclass(type(value), dict):  # Django and Flask
        return [field for _, fields in value.lists() for field in fields]
    return list(value.values()) if type(value) is dict else []  # REST framework's `FileUploadParser`


def _imported(names: Sequence[tuple[str, str]]) -> tuple[type, ...]:
    classes = (getattr(sys.modules.get(module), name, None) for module, name in names)
    return tuple(filter(None, classes))


def _request_of(arguments: Sequence[object]) -> object:
    for cls in _imported(_VIEW_ARGUMENTS):
        for argument in arguments:
            if issubclass(type(argument), cls):  # `isinstance` would evaluate a lazy object
                return vars(argument).get("request") if cls.__name__ == "View" else argument
    flask = sys.modules.get("flask")
    if flask is not None and flask.has_request_context():
        return flask.request._get_current_object()
    return None
