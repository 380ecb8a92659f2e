"""Django's ORM. `resource` has the public class, and `internals` isolates its use of Django's private API."""
