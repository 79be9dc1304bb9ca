"""Private keys on a hardware token, reached through its PKCS#11 module.

    library     loads a module through python-pkcs11, and translates its errors
    session     the one thread that calls a module, and its sessions on tokens
    objects     keys and certificates on a token: attributes and public halves
    private_key signs, decrypts and derives with a private key
    oaep        removes the OAEP padding for tokens that can't
    token       a token for the rest of the program: callable from any thread, blocking
    address     names a token by its module, and its label or serial number
    lookup      finds that token, and identifies it by its public keys before any login
    pin         where the PIN comes from
    opener      a receiver's P-256 key: one ECDH a batch on the token
    signer      a certificate's key: signs batches, key records and certificate requests
    key_file    the file that refers to a receiver's key on a token
    discovery   lists modules, tokens and keys; tests a key with a round trip
    wrapping    encrypts a secret with a key-encryption key on the token

Three facts shape this package. A token is slow, so sending or receiving may call it at most once
for each batch. A token may be unplugged and plugged in again, so callers that get `TokenAway` wait
and retry. A token locks itself after a few wrong PINs, so a refused PIN is never tried again.
"""
