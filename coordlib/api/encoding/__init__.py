"""
The encoding of the application's keys and values as bytes.

* `codec` encodes keys, and values of built-in types. `tags` has the CBOR tags that some of those types need.
* `value_types` encodes values whose type the application has declared, such as a dataclass. It first turns them into
  built-in types with `converters`, which are built from the type annotations that `hints` inspects.
  `plain_types` converts types such as int, and `models` converts the classes of pydantic and msgspec.
  `texts` converts the values that are stored as text, and `equality` checks that a value comes back unchanged.
  `shapes` recognises the values for which that check, and the merge of `versions`, can be skipped, with the
  help of `plain_classes`.
* `fields` lists the stored fields of a class, and `records` finds the objects in a stored value. They serve `renames`,
  which handles renamed fields, and `unions`.
* `calls` encodes the arguments and results of services, with `marks`, and checks their `constraints`.
* `descriptions` describes a type, so that a change of it can be noticed.
* `values` is the base class of maps, which chooses between those two encodings and the application's own codec.
* `versions` keeps a write from erasing fields that another version of the application's class has stored.
* `unfit` has the error that these modules raise for a part of a value that they cannot store or restore.
"""
