"""A minimal program that acquires a lock and writes to a map while holding it. It needs no configuration."""

import coordlib


def main() -> None:
    with coordlib.local() as cluster:  # in production: coordlib.Cluster.from_env()
        rates = cluster.map("rates")
        with cluster.lock("rates-update", timeout=5) as grant:
            rates.put("eur", 1.09, guard=grant)  # refused if this grant no longer holds the lock
            print(f"wrote with fencing token {grant.token}")
        print(f"eur = {rates['eur']}")


if __name__ == "__main__":
    main()
