"""
PostgreSQL. `resource` has the public class, and `protocol` and `branch` implement two-phase commit for any driver.

`connection` is the interface to a driver. `identity` and `evidence` prove how a branch has ended.
"""
