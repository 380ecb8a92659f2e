"""
What `@locked`, `@transactional` and `@leader_only` need to know about other libraries.

* `routes` and `tasks` recognise a function that a framework or a task queue has already registered. A decorator above
  that registration would never run, so it is refused.
* `arguments` finds the uploads and iterators that a run may consume, and that a retry would therefore find empty.
"""
