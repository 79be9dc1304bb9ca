"""What the product runs on in a simulation: time, event loops, threads, network, TLS and disk.

We took greenlet, for threads that block at points which the seed controls. We left these:

- simloop 0.2.2 comes closest, with seeded scheduling, hosts, a network and torn writes. It refuses
  threads and runs an executor's job inline, while the journal and the catalog have threads that
  block. Its crash cancels a host's tasks, so their `finally` blocks run, which they don't after
  `kill -9`.
- looptime 0.9 gives an event loop virtual time, but leaves sockets and thread pools real.
- async-solipsism 0.10 has virtual time and mock sockets, but blocks its loop for an executor's job,
  and supports no other threads. Its licence is the GPL.
- time-machine 3.6.0 sets one time of day for a whole process, and leaves `time.monotonic` alone.
  Each simulated machine needs clocks of its own.
- libfaketime fakes the system's time for programs into which it is preloaded. So it would have to
  be installed, and be there before Python starts; and it schedules nothing.
"""
