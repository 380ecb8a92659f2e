"""PostgreSQL. `protocol` implements two-phase commit for any driver, and `resource` is the public class."""
