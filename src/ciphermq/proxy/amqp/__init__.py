"""The part of AMQP 0.9.1 that a proxy needs: frames, both sides of the handshake, and closing.

``frame = u8 type | u16 channel | u32 size | size bytes | 0xCE`` (specification section 4.2.3).
Methods that the proxy forwards are read and written by hand, because their bytes must stay exactly
as they were. Methods that the proxy itself sends are built with pamqp.
"""
