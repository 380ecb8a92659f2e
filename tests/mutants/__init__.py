"""
Mutation testing: plant known bugs, and check that the tests find them. See docs/internals/testing.md.

Start with `mutant.py`, which defines a planted bug, and `bugs/`, which lists them. `__main__.py` runs `worker.py` once
for each bug, and `patching.py` injects the bug into that process. `conditions.py` is a separate tool that generates
mutants automatically.
"""
