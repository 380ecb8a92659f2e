"""MariaDB. `resource` is the public class, and implements two-phase commit with XA statements."""
