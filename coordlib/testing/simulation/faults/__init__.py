"""
Injection of planned faults into a simulated cluster, and their repair.

The faults of a run are drawn at random before it starts, as a list of plain `Fault` values (see `kinds`). Each has its
own seed, `pick`, which alone supplies the random numbers for its target and details. A failing run can therefore be
simplified by removing some faults, without changing the random choices of the others.

Damage is limited to what README.md says a cluster can survive. At most a minority of the disks is damaged or lost at
once. A member cannot notice some losses: its directory may be replaced by an old copy, or damage may look like an
incomplete write. Such faults are injected only if all other members have the lost data on disk.

Repairs follow docs/operate/incidents.md: wiped or swapped directories are restored, damaged ones are read from a
mirror, disk space is freed, and stopped processes are restarted.

Start with `injector`, which passes each fault to `network`, `processes`, `clocks` or `disks`. These schedule their
steps on the `timeline`, and leave it to `restarts` to bring stopped processes back.
"""
