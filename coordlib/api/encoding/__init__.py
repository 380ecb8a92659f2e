"""
The encoding of the application's keys and values.

`codec` encodes built-in types, and `value_types` declared classes. The latter uses `converters`, which are built from
the application's type `hints`. `values` chooses between the two encodings for a map, and `versions` merges values
that were written by different versions of a class.
"""
