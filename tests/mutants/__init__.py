"""Planted bugs: a test of the tests. See docs/internals/contributing.md.

Begin with `mutant.py`, which says what a planted bug is. `bugs/` lists them. `__main__.py` starts one `worker.py` for
each bug, and `patching.py` puts the bug into that process. `conditions.py` stands alone: it makes bugs mechanically.
"""
