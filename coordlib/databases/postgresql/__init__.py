"""PostgreSQL. `protocol` implements two-phase commit for any driver, and `resource` has the public class."""
