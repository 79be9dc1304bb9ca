"""Seals and opens batches.

Clients import this package. An import contract, which CI checks, keeps it out of the broker and the
proxy.

How the parts of a batch are bound to each other::

    session key   32 fresh random bytes, used for this batch and no other
    K_body        HKDF-SHA256(session key, info "CipherMQ/2 body" | 0)
    K_commit      HKDF-SHA256(session key, info "CipherMQ/2 commit" | 0)
    P             the readable header; it names sender, certificate, receivers and K_commit
    wrap          HPKE of the session key to one receiver's public key,
                  info "CipherMQ/2 wrap" | 0 | SHA-256(P) | u16 len | receiver | u16 len | key id
    H             SHA-256(P | wraps)
    body          AES-256-GCM under K_body, nonce zero, associated data H
    signature     ECDSA by the sender's certificate key over
                  64 * 0x20 | "CipherMQ/2 batch" | 0 | H | SHA-256(body)

Both derivations have an empty salt and give 32 bytes. The parts have these purposes:

- The wrap's info binds the session key to this header P, this receiver and this key, so a wrap is
  useless in another batch or for another receiver.
- AES-GCM does not commit to its key: somebody can make one body that decrypts to two different
  texts under two keys. K_commit is compared before the body is decrypted, so all receivers read the
  same text.
- H as associated data binds the body to the header and to all wraps, even for a receiver that would
  not check the signature.
- Every receiver knows the session key, so each could encrypt another body with it. That is why the
  signature covers the bytes of the body, and not only the header and the wraps.
- The prefix of spaces and the label keep a signature made here from being valid in another
  protocol, as in TLS 1.3 (RFC 8446, section 4.4.3). `ciphermq.crypto.keystore.signatures` allows
  one encoding of each signature.
- The nonce can be zero because each key encrypts one body: a retry sends the same bytes, and any
  change needs a new batch with a new session key.

The module `seal` makes a batch. The module `verify` checks a batch without any private key. The
module `open` calls `verify`, and then decrypts the batch.
"""
