"""Runs servers on a RabbitMQ cluster for long, with a random fault at a time: ``make faults``.

`isolation` and `network` make hosts of their own on this machine, `disks` their disks. `kinds` has
the faults, `stage` what they happen to, and `run` counts the messages meanwhile.
"""
