"""Django's ORM. `resource` is the public class, and `internals` isolates its use of Django's private API."""
