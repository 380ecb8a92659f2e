"""
The encoding of the application's keys and values.

`codec` encodes built-in types, and `value_types` declared classes. `values` chooses between the two for a map, and
`versions` merges values that were written by different versions of a class.
"""
