"""
Adapters for other libraries.

Each module requires the extra of the same name, such as `pip install coordlib[tooz]`.
"""
