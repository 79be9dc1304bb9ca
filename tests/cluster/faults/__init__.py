"""Runs servers on a RabbitMQ cluster for long, with a random fault at a time: ``make faults``.

`support.machine.network` makes hosts on this machine, and `disks` makes their disks. `kinds` has
the faults, `stage` what they happen to, and `run` counts the messages meanwhile.

As root, the run creates simulated hosts and disks on this machine, which the kernel removes when
the run ends. Without root, the only faults are kills and restarts.

If a confirmed message doesn't arrive, the run reports what servers and nodes did with its batch. To
see such a report, lose a batch on purpose with ``--kinds batch-removed --faults 1``.

Repeatedly filling the disks can damage RabbitMQ's replicas so badly that a run's messages can't be
counted.
"""
