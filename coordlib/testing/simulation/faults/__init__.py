"""
Injection of planned faults into a simulated cluster, and their repair.

A plan's faults are plain values that are drawn before the run (`kinds`). Each fault's target is chosen using
only its own `pick`, so removing some faults does not change the others.

Damage is limited to what README.md says a cluster can survive. At most a minority of the disks is damaged or lost at
once, and data is lost *silently* (through an old copy, or damage that resembles an incomplete write) only if all other
members have it on disk. Repairs follow docs/operate/incidents.md: wiped or swapped directories are restored, damaged
ones are read from a mirror, disk space is freed, and stopped processes are restarted.

Start with `injector`, which passes each fault to `network`, `processes`, `clocks` or `disks`. These schedule their
steps on the `timeline`, and leave it to `restarts` to bring stopped processes back.
"""
