"""
The adapters for other libraries that an application imports and sets up itself, such as middlewares and schedulers.

Most modules require the extra of the same name, such as `pip install coordlib[tooz]`.

This package is public, unlike three others that also deal with other libraries. `coordlib.integrations` has the support
that coordlib installs automatically for the frameworks that it finds. `coordlib.patches` is the mechanism for replacing
a library's functions. `coordlib.frameworks` is the interface through which the core calls a framework.
"""
