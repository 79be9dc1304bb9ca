"""The targets: each module here is one, unless its name begins with an underscore.

A target has::

    COVERS = ("ciphermq.protocol.cmq2",)   the modules or packages whose branches guide the fuzzer
    def seeds() -> Iterable[bytes]         valid starting inputs, made by our own encoders
    def run(data: bytes) -> None           returns, or raises a `CipherMQError`

and may have::

    NEEDS = ("v1",)          the extensions that it imports
    MAX_LENGTH = 4096        bytes of an input
    MAX_CPU = 2.0            CPU-seconds for an input
    MAX_MEMORY = 64 << 20    bytes that an input may allocate
    WORDS = (b"CMQ2",)       tokens that the fuzzer inserts
    MUTATIONS = 200          mutated inputs in the quick test
    def environment(folder: Path) -> dict[str, str]
                             variables for the fuzzing process; it may build things in `folder`

`COVERS` and `NEEDS` are literals, because they are read before the module is imported. A starting
input must return: one that is refused would leave the code behind the refusal untested.
"""
