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
}
"""The entries of `coordlib.frameworks.iterator_attributes`."""

_VIEW_ARGUMENTS: Final = (
    ("django.http.request", "HttpRequest"),
    ("django.views.generic.base", "View"),
    ("rest_framework.request", "Request"),
    ("starlette.requests", "Request"),
)


def find_uploads(arguments: Sequence[object]) -> list[object]:
    """Return the files, and possibly other fields, that the request of a view with these `arguments` has parsed."""
    request = _request_of(arguments)
    parsed = {} if request is None else vars(request)  # the public attributes would parse the body
    form: Any = parsed.get("_form")
    if hasattr(form, "multi_items"):  # Starlette
        return [value for _, value in form.multi_items()]
    files: Any = parsed.get("_files", parsed.get("files"))
    if hasattr(files, "lists"):  # Django and Flask
        return [file for _, values in files.lists() for file in values]
    return list(files.values()) if isinstance(files, dict) else []  # REST framework's `FileUploadParser`


def _request_of(arguments: Sequence[object]) -> object:
    for module, name in _VIEW_ARGUMENTS:
        if (cls := getattr(sys.modules.get(module), name, None)) is not None:
            for argument in arguments:
                if issubclass(type(argument), cls):  # `isinstance` would evaluate a lazy object
                    return vars(argument).get("request") if name == "View" else argument
    flask = sys.modules.get("flask")
    if flask is not None and flask.has_request_context():
        return flask.request._get_current_object()
    return None
