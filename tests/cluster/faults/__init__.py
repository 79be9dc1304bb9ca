"""Runs servers on a RabbitMQ cluster for long, with a random fault at a time: ``make faults``.

`support.machine.network` makes hosts on this machine, and `disks` makes their disks. `kinds` has
the faults, `stage` what they happen to, and `run` counts the messages meanwhile.
"""
