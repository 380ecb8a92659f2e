"""
Commit a row through Django and another through SQLAlchemy, in a process that cannot import psycopg 3.

    python orms_without_psycopg.py SOCKET_DIRECTORY SQLALCHEMY_URL
"""

import sys


def main(host: str, url: str) -> None:
    # The imports must follow this line, because Django and coordlib look for a driver when they are loaded.
    sys.modules["psycopg"] = None  # type: ignore[assignment]
    import django.conf
    import django.db
    import sqlalchemy
    from sqlalchemy.ext.asyncio import create_async_engine

    import coordlib
    from coordlib.databases import AsyncSQLAlchemy, Django, SQLAlchemy

    database = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": "coordlib", "HOST": host}
    django.conf.settings.configure(DATABASES={"default": database}, TIME_ZONE="UTC")
    with coordlib.local() as cluster:
        with_django = cluster.resource(Django(is_durable=False))
        engine = sqlalchemy.create_engine(url.replace("+psycopg", "+psycopg2"))
        with_psycopg2 = cluster.resource(SQLAlchemy("with_psycopg2", engine, is_durable=False))
        with cluster.transaction() as tx:
            django.db.connection.cursor().execute("INSERT INTO item VALUES ('django')")
            tx.enlist(with_psycopg2).execute(sqlalchemy.text("INSERT INTO item VALUES ('sqlalchemy')"))

        async_engine = create_async_engine(url.replace("+psycopg", "+asyncpg"))
        with_asyncpg = AsyncSQLAlchemy("with_asyncpg", async_engine, is_durable=False)
        with_asyncpg.open(with_django.cluster)
        for resource in (with_django, with_psycopg2, with_asyncpg):
            assert resource.prepared() == []


if __name__ == "__main__":
    main(*sys.argv[1:])
