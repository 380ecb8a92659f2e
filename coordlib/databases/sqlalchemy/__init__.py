"""SQLAlchemy. Start with `resource`, which defines the public classes and describes the other modules."""
