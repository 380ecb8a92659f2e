"""
Adapters for other libraries.

Most modules require the extra of the same name, such as `pip install coordlib[tooz]`.
"""
