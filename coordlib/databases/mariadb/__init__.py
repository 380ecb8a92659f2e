"""MariaDB. `resource` has the public class, and implements two-phase commit with XA statements."""
